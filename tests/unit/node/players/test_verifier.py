"""Player tokens are accepted only with the right signature and claims. Real issuers are in tests/integration."""

import base64
import dataclasses
import hmac
import json
import random
from types import SimpleNamespace

import jwt
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from agentworld_control.tickets import TICKET_LIFETIME_MS, TicketKey
from agentworld_core.access import PlayerRules
from agentworld_core.errors import InvalidField, Unauthenticated, Unauthorized
from agentworld_core.manifests.fields import as_manifest, read_spec
from agentworld_core.player_claims import CLOCK_SKEW_MS, check_required_claims, provider_agent_id
from agentworld_node.players.signatures import parse_key_set
from agentworld_node.players.verifier import PlayerVerifier, UnknownSigningKey
from tests.signing_keys import IssuerKey

pytestmark = pytest.mark.quick


NOW_MS = 1_800_000_000_000
ISSUER = "https://login.example.com"
KEY, TICKET_KEY = IssuerKey(), TicketKey.generate()
RULES = PlayerRules(
    issuer=ISSUER, audience="game", claims={"sub": "*"}, world_name="aurora", ticket_key=TICKET_KEY.public_key
)
CLAIMS = {"iss": ISSUER, "aud": ["other", "game"], "sub": "1234", "exp": NOW_MS // 1000 + 600}
ADA = provider_agent_id(ISSUER, "1234")


def key_set(*entries):
    return parse_key_set(json.dumps({"keys": entries}))


def identify(token, *, now_ms=NOW_MS, rules=RULES, keys=None):
    issuer_keys = SimpleNamespace(keys_of=lambda _issuer: keys or key_set(KEY.jwk()))
    return PlayerVerifier(issuer_keys).identify(rules, token, now_ms=now_ms)


def encode_part(value):
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def sign_json(claims):
    return jwt.api_jws.encode(json.dumps(claims).encode(), jwt.Key.load(KEY.private_key, "ES256"))


def test_the_id_of_an_account_never_changes():
    assert ADA == "u-355b1b9c3c781cd2eef6300a18252307"
    assert provider_agent_id(f"{ISSUER}1", "234") != ADA


@pytest.mark.parametrize("algorithm", ["ES256", "EdDSA", "RS256", "PS384"])
def test_a_token_names_the_agent_of_its_subject(algorithm):
    key = IssuerKey(algorithm)
    assert identify(key.sign(CLAIMS), keys=key_set(KEY.jwk(), key.jwk())) == ADA


def test_a_token_without_a_key_id_is_tried_with_every_key():
    assert identify(sign_json(CLAIMS), keys=key_set(IssuerKey().jwk(), KEY.jwk())) == ADA


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"aud": "gam"}, "aud must contain game"),
        ({"aud": None}, "aud must contain game"),
        ({"iss": f"{ISSUER}/"}, "another issuer"),
        ({"iss": [ISSUER]}, "another issuer"),
        ({"exp": None}, "no valid claim exp"),
        ({"exp": "never"}, "no valid claim exp"),
        ({"exp": float("inf")}, "no valid claim exp"),
        ({"exp": True}, "no valid claim exp"),
        ({"exp": NOW_MS // 1000 - 60}, "has expired"),
        ({"nbf": NOW_MS // 1000 + 61}, "not valid yet"),
        ({"events": {"http://schemas.openid.net/event/backchannel-logout": {}}}, "neither an ID token"),
        ({"typ": "Refresh"}, "neither an ID token"),
        ({"sub": None}, "no valid claim sub"),
        ({"sub": ""}, "no valid claim sub"),
        ({"sub": "\ud800"}, "no valid claim sub"),
    ],
)
def test_a_token_with_a_wrong_claim_is_refused(changes, problem):
    claims = {name: value for name, value in (CLAIMS | changes).items() if value is not None}
    with pytest.raises(Unauthenticated, match=problem) as raised:
        identify(sign_json(claims))
    assert raised.value.reason == "invalid_token"


def test_only_id_tokens_and_access_tokens_are_accepted():
    for kind in (None, "JWT", "at+jwt", "application/AT+JWT"):
        assert identify(KEY.sign(CLAIMS, typ=kind)) == ADA
    for kind in ("logout+jwt", "application/secevent+jwt", "dpop+jwt", "token-introspection+jwt"):
        with pytest.raises(Unauthenticated, match="neither an ID token"):
            identify(KEY.sign(CLAIMS, typ=kind))
    with pytest.raises(Unauthenticated):
        identify(KEY.sign(CLAIMS, crit=["policy"], policy=1))


def listing(*entries):
    """Return rules with these entries in ``issuers``, as a node reads them from its file."""
    issuers = [{"issuer": ISSUER, "audience": "game", "claims": {"sub": ["*"]}} | entry for entry in entries]
    rules = read_spec(PlayerRules, {"worldName": "aurora", "issuers": issuers})
    return read_spec(PlayerRules, json.loads(json.dumps(as_manifest(rules))))


def test_each_issuer_has_its_own_keys_audience_and_agents():
    google, google_key = "https://accounts.google.com", IssuerKey()
    rules = listing({}, {"issuer": google, "audience": "web"})
    keys = {ISSUER: key_set(KEY.jwk()), google: key_set(google_key.jwk())}
    verifier = PlayerVerifier(SimpleNamespace(keys_of=keys.get))
    assert verifier.identify(rules, KEY.sign(CLAIMS), now_ms=NOW_MS) == ADA
    for spelling in (google, "accounts.google.com"):
        claims = CLAIMS | {"iss": spelling, "aud": "web"}
        assert verifier.identify(rules, google_key.sign(claims), now_ms=NOW_MS) == provider_agent_id(google, "1234")
        with pytest.raises(UnknownSigningKey) as raised:
            verifier.identify(rules, KEY.sign(claims), now_ms=NOW_MS)
        assert raised.value.issuer == google
    with pytest.raises(Unauthenticated, match="aud must contain game"):
        verifier.identify(rules, KEY.sign(CLAIMS | {"aud": "web"}), now_ms=NOW_MS)
    with pytest.raises(Unauthenticated, match="another issuer"):
        verifier.identify(rules, KEY.sign(CLAIMS | {"iss": "login.example.com"}), now_ms=NOW_MS)


def test_the_identifying_claim_gives_all_branches_of_a_repository_one_agent():
    rules = listing({"idClaim": "repository.id"})
    main = identify(KEY.sign(CLAIMS | {"sub": "main", "repository": {"id": "1234"}}), rules=rules)
    assert identify(KEY.sign(CLAIMS | {"sub": "dev", "repository": {"id": 1234}}), rules=rules) == main != ADA
    for value in (None, "", True, 1.5, ["1234"], {}):
        with pytest.raises(Unauthenticated, match=r"no valid claim repository\.id"):
            identify(KEY.sign(CLAIMS | {"repository": {"id": value}}), rules=rules)


@pytest.mark.parametrize("entry", [{"idClaim": "email"}, {"claims": {"email": ["bob@example.com", "KIM@example.com"]}}])
def test_an_address_counts_only_if_it_is_verified(entry):
    rules, claims = listing(entry), CLAIMS | {"email": "kim@example.com"}
    kim = identify(KEY.sign(claims | {"email_verified": True}), rules=rules)
    assert identify(KEY.sign(claims | {"email": "Kim@Example.com", "xms_edov": "true"}), rules=rules) == kim
    for flag in (None, False, "false"):
        with pytest.raises(Unauthorized, match="email is not verified"):
            identify(KEY.sign(claims | {"email_verified": flag}), rules=rules)


def test_the_single_issuer_needs_a_verified_address_too():
    rules, claims = dataclasses.replace(RULES, claims={"email": "kim@*"}), CLAIMS | {"email": "kim@example.com"}
    assert identify(KEY.sign(claims | {"email_verified": True}), rules=rules) == ADA
    with pytest.raises(Unauthorized, match="email is not verified"):
        identify(KEY.sign(claims), rules=rules)


def test_a_letter_that_only_resembles_another_gives_another_address():
    with pytest.raises(Unauthorized):
        check_required_claims({"email": "\N{KELVIN SIGN}im@example.com"}, {"email": ["kim@example.com"]})


@pytest.mark.parametrize(
    ("claims", "problem"),
    [
        ({}, "say who may play"),
        ({"groups": []}, "allows no value"),
        ({"groups": "players"}, r'write \["players"\]'),
        ({"id": [7]}, "put it in quotes"),
        ({"sub": ["*a*"]}, "only one"),
        ({"sub": ["a" * 500] * 400}, "KiB of claims"),
    ],
)
def test_unusable_lists_of_values_are_refused(claims, problem):
    with pytest.raises(InvalidField, match=problem):
        listing({"claims": claims})


def test_a_token_cannot_choose_its_own_key_or_algorithm():
    unsigned = f"{encode_part({'alg': 'none'})}.{encode_part(CLAIMS)}."
    content = f"{encode_part({'alg': 'HS256', 'kid': KEY.key_id})}.{encode_part(CLAIMS)}"
    public_pem = KEY.private_key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    with_public_key_as_secret = f"{content}.{encode_part(hmac.digest(public_pem, content.encode(), 'sha256'))}"
    for token in (unsigned, with_public_key_as_secret):
        with pytest.raises(Unauthenticated, match="one of the algorithms"):
            identify(token)
    for other in (IssuerKey(), IssuerKey("EdDSA")):
        with pytest.raises(UnknownSigningKey):
            identify(other.sign(CLAIMS, kid=KEY.key_id, jwk=other.jwk()))


def test_an_issuer_cannot_sign_tickets_and_an_organizer_cannot_name_an_account():
    with pytest.raises(Unauthenticated, match="the ticket is revoked"):
        identify(KEY.sign(CLAIMS | {"iss": "agent-world", "aud": "aurora", "sub": "ada"}))
    with pytest.raises(Unauthenticated, match="does not name a valid agent ID"):
        identify(TICKET_KEY.issue("aurora", ADA, now_ms=NOW_MS))


def test_a_ticket_is_valid_for_one_world_and_one_key_until_it_expires():
    verifier, ticket = PlayerVerifier(SimpleNamespace(keys=())), TICKET_KEY.issue("aurora", "ada", now_ms=NOW_MS)
    end_ms = NOW_MS + TICKET_LIFETIME_MS + CLOCK_SKEW_MS
    assert verifier.identify(RULES, ticket, now_ms=end_ms - 1) == "ada"
    with pytest.raises(Unauthenticated, match="the ticket has expired; ask the organizer"):
        verifier.identify(RULES, ticket, now_ms=end_ms)
    for changes in ({"world_name": "borealis"}, {"ticket_key": TicketKey.generate().public_key}, {"ticket_key": ""}):
        with pytest.raises(Unauthenticated):
            verifier.identify(dataclasses.replace(RULES, **changes), ticket, now_ms=NOW_MS)


def test_a_remembered_token_is_refused_once_its_key_is_withdrawn():
    issuer_keys, token = {ISSUER: key_set(KEY.jwk())}, KEY.sign(CLAIMS)
    verifier = PlayerVerifier(SimpleNamespace(keys_of=issuer_keys.get))
    assert verifier.identify(RULES, token, now_ms=NOW_MS) == ADA
    issuer_keys[ISSUER] = key_set(IssuerKey().jwk() | {"kid": KEY.key_id})
    with pytest.raises(UnknownSigningKey):
        verifier.identify(RULES, token, now_ms=NOW_MS)


def test_keys_that_are_unfit_for_signatures_are_left_out():
    unfit = [
        IssuerKey("RS256", bits=1024).jwk(),
        IssuerKey().jwk(private=True),
        IssuerKey().jwk() | {"use": "enc"},
        IssuerKey().jwk() | {"key_ops": ["encrypt"]},
        IssuerKey().jwk() | {"key_ops": []},
        IssuerKey().jwk() | {"key_ops": "verify"},
        IssuerKey().jwk() | {"alg": "none"},
        IssuerKey().jwk() | {"alg": ["ES256"]},
        {"kty": "oct", "k": "c2VjcmV0"},
        {"kty": "oct"},
        {"kty": "RSA", "n": 5, "e": None},
        {"kty": "ML-DSA"},
        "text",
    ]
    assert [key.key_id for key in key_set(*unfit, KEY.jwk() | {"key_ops": ["verify"]})] == [KEY.key_id]
    for document in ("<html>", "[]", '{"keys": {}}', '{"keys": null}', "[" * 9999):
        with pytest.raises(InvalidField):
            parse_key_set(document)


def test_a_damaged_token_is_refused_without_any_other_exception():
    rng, valid = random.Random(72), KEY.sign(CLAIMS)
    oddities = [None, 1, True, [], {}, ["ES256"], "", "\udc80", {"a": []}]
    tokens = [valid[: rng.randrange(len(valid) - 4)] for _ in range(50)]
    tokens += [f"{valid}\udc80", f"{encode_part(b'[' * 5000)}.e30.", f"e30.{encode_part(b'[' * 5000)}."]
    for name in ("alg", "kid", "crit", "b64", "typ"):
        tokens += [f"{encode_part({'alg': 'ES256', name: odd})}.{encode_part(CLAIMS)}.AAAA" for odd in oddities]
    tokens += [sign_json(CLAIMS | {name: odd}) for name in ("iss", "aud", "exp") for odd in oddities]
    for token in tokens:
        with pytest.raises(Unauthenticated):
            identify(token)


ACCOUNT = {
    "sub": "system:serviceaccount:games:ada",
    "email": "ada@example.com",
    "email_verified": True,
    "groups": ["staff", "players"],
    "scope": "openid play",
    "kubernetes.io": {"namespace": "games", "pod": {"name": "ada-0"}},
}


@pytest.mark.parametrize(
    ("required", "is_met"),
    [
        ({"groups": "players", "email_verified": "true"}, True),
        ({"groups": "players", "email_verified": "false"}, False),
        ({"groups": "play"}, False),
        ({"sub": "system:serviceaccount:games:*"}, True),
        ({"sub": "system:serviceaccount:game:*"}, False),
        ({"email": "*@example.com"}, True),
        ({"email": "ada@e*@example.com"}, False),
        ({"scope": "play"}, True),
        ({"kubernetes.io.pod.name": "ada-0"}, True),
        ({"kubernetes.io": "*"}, False),
        ({"missing": "*"}, False),
    ],
)
def test_required_claims(required, is_met):
    required = {name: ("other", pattern) for name, pattern in required.items()}
    if is_met:
        assert check_required_claims(ACCOUNT, required) is None
    else:
        with pytest.raises(Unauthorized, match="this account may not play"):
            check_required_claims(ACCOUNT, required)
