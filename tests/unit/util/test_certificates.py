"""The checks of a gateway's TLS certificate."""

import codecs
import textwrap

import pytest
from cryptography.hazmat.primitives import serialization

from agentworld_core.errors import InvalidField
from agentworld_util.certificates import describe_certificate, parse_certificate
from tests.authority import Authority

AUTHORITY = Authority()
ISSUED, OTHER = AUTHORITY.issue(), AUTHORITY.issue()
CHAIN, KEY = ISSUED.chain, ISSUED.private_key
DAY_MS = 86_400_000


def convert_key(key_format, encryption):
    key = serialization.load_pem_private_key(KEY.encode(), None)
    return key.private_bytes(serialization.Encoding.PEM, key_format, encryption).decode()


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.encode("utf-16"),
        lambda text: text.strip().encode(),
        lambda text: textwrap.indent(text, "    ").encode(),
        lambda text: f"Bag Attributes\n    friendlyName: aurora\n{text}".encode(),
        lambda _text: (KEY + CHAIN).encode(),
        lambda text: f"# Zürich\n\n{text}\n# end\n".encode(),
        lambda text: text.replace("\n", "\r\r\n").encode(),
    ],
    ids=["CRLF", "BOM", "UTF-16", "no final newline", "indented", "PKCS12", "both in one", "comments", "double-spaced"],
)
def test_files_are_accepted_as_people_save_them(save):
    assert parse_certificate(save(CHAIN), save(KEY)) == ISSUED


def test_a_chain_and_a_traditional_key_are_accepted():
    key = convert_key(serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"  # `openssl ecparam`
    certificate = parse_certificate((CHAIN.strip() + AUTHORITY.pem).encode(), (parameters + key).encode())
    assert (certificate.chain, certificate.private_key) == (CHAIN + AUTHORITY.pem, KEY)
    assert describe_certificate(certificate.chain).names == ("127.0.0.1", "localhost")


ENCRYPTED = convert_key(serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"passphrase"))
OLD_ENCRYPTED = convert_key(
    serialization.PrivateFormat.TraditionalOpenSSL, serialization.BestAvailableEncryption(b"pw")
)
UNUSABLE = {
    "empty": ("", KEY, "tls.crt", "no certificate"),
    "swapped": (KEY, CHAIN, "tls.crt", "no certificate"),
    "truncated chain": (CHAIN + AUTHORITY.pem[:200], KEY, "tls.crt", "incomplete"),
    "damaged": (CHAIN[:100] + CHAIN[165:], KEY, "tls.crt", "damaged"),
    "too large": (CHAIN * 200, KEY, "tls.crt", "exceeds"),
    "no key": (CHAIN, "", "tls.key", "no intact private key"),
    "other key": (CHAIN, OTHER.private_key, "tls.key", "does not belong"),
    "CA first": (AUTHORITY.pem + CHAIN, KEY, "tls.key", "does not belong"),
    "damaged key": (CHAIN, KEY[:40] + KEY[48:], "tls.key", "no intact private key"),
    "encrypted key": (CHAIN, ENCRYPTED, "tls.key", "encrypted"),
    "encrypted traditional key": (CHAIN + OLD_ENCRYPTED, CHAIN + OLD_ENCRYPTED, "tls.key", "encrypted"),
}


@pytest.mark.parametrize("case", UNUSABLE)
def test_an_unusable_file_is_named_without_its_content(case):
    chain, key, field, cause = UNUSABLE[case]
    with pytest.raises(InvalidField) as caught:
        parse_certificate(chain.encode(), key.encode())
    assert (caught.value.field, caught.value.value) == (field, None)
    assert cause in caught.value.message
    assert caught.value.remedy


@pytest.mark.parametrize(
    ("lifetime_days", "age_days", "reason"),
    [
        (90, -1, "NotYetValid"),
        (90, 75, None),
        (90, 76.1, "ExpiringSoon"),
        (90, 90.1, "Expired"),
        (1, 2 / 3, None),  # cert-manager renews at this age
        (1, 0.76, "ExpiringSoon"),
    ],
)
def test_the_problem_at_each_age(lifetime_days, age_days, reason):
    facts = describe_certificate(AUTHORITY.issue(from_day=0, to_day=lifetime_days).chain)
    problem = facts.problem(facts.not_before_ms + int(age_days * DAY_MS))
    assert (problem and problem[0]) == reason
