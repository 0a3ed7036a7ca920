r"""Keys and signatures: Ed25519 private keys, and signatures separated by world and message type.

Signed bytes are ``b"agentworld/v1/" + schema name + b"/" + world id + b"\0" + encoding with the signature empty``, so
that a signature can never be taken for one of another world or another message. Keys are Ed25519; the key id is the
first 16 bytes of BLAKE3 of the public key, in hex.
"""

from __future__ import annotations

import binascii
import dataclasses
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol, TypeVar

from cryptography import exceptions
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agentworld_core import native
from agentworld_core.codec import encode_with
from agentworld_core.errors import InvalidField as InvalidField  # noqa: PLC0414 - programs catch it from here
from agentworld_core.errors import InvalidSignature
from agentworld_core.hashing import content_id, digest
from agentworld_core.messages import KeySignature
from agentworld_core.text_input import decode_text

__all__ = [
    "COFACTORED",
    "Accepts",
    "Ed25519Signer",
    "Signer",
    "add_signature",
    "key_id_of",
    "openssl_accepts",
    "read_private_key",
    "sign",
    "signed_bytes",
    "strict",
    "unsigned",
    "unsigned_id",
    "verify",
    "verify_bytes",
]

_T = TypeVar("_T")
_DOMAIN = b"agentworld/v1/"


class Signer(Protocol):
    """Signs bytes with one key whose id and public half are known."""

    key_id: str
    public_key: bytes

    def sign(self, data: bytes) -> bytes:
        """Returns the 64-byte signature of the data."""
        ...


@functools.lru_cache(maxsize=16_384)
def key_id_of(public_key: bytes) -> str:
    """Returns the key id of a 32-byte public key: 32 hex digits."""
    return digest(public_key)[:16].hex()


class Ed25519Signer:
    """Signs with an Ed25519 private key given as its 32-byte seed."""

    def __init__(self, seed: bytes):
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.seed = seed
        self.public_key = self._key.public_key().public_bytes_raw()
        self.key_id = key_id_of(self.public_key)

    def sign(self, data: bytes) -> bytes:
        """Returns the 64-byte signature of the data."""
        return bytes(self._key.sign(data))

    def pem(self) -> bytes:
        """Returns the private key as unencrypted PKCS#8 PEM, the form of key files and Secrets."""
        return self._key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )

    @staticmethod
    def from_pem(data: bytes, *, field: str = "private key", file: str = "FILE") -> Ed25519Signer:
        """Returns the signer of a private key in PEM, or in another form that ``read_private_key`` takes."""
        return Ed25519Signer(read_private_key(data, field=field, file=file))

    def __repr__(self) -> str:
        return f"Ed25519Signer({self.key_id})"

    def __reduce__(self) -> tuple[type[Ed25519Signer], tuple[bytes]]:
        return Ed25519Signer, (self.seed,)  # the key of the library cannot be copied


def signed_bytes(message: Any) -> bytes:
    """Returns the bytes that a signature of the message covers; the message has ``world_id`` and ``signature(s)``."""
    domain = f"{message.SCHEMA_NAME}/{message.world_id}".encode()
    return _DOMAIN + domain + b"\0" + encode_with(message, _no_signature(message))


def unsigned(message: _T) -> _T:
    """Returns the message with its signature, or all of its signatures, empty."""
    return dataclasses.replace(message, **_no_signature(message))  # type: ignore[type-var]


def _no_signature(message: Any) -> dict[str, Any]:
    return {"signatures": ()} if hasattr(message, "signatures") else {"signature": b""}


def unsigned_id(message: Any) -> str:
    """Returns the content id of the message without its signatures: the same with any signatures."""
    return content_id(encode_with(message, _no_signature(message)))


def sign(message: _T, signer: Signer) -> _T:
    """Returns the message signed; where it names its ``key_id`` or ``public_key``, these are set before signing."""
    changes: dict[str, Any] = {}
    if hasattr(message, "key_id"):
        changes["key_id"] = signer.key_id
    if hasattr(message, "public_key"):
        changes["public_key"] = signer.public_key
    signed = dataclasses.replace(message, **changes, signature=b"")  # type: ignore[type-var]
    object.__setattr__(signed, "signature", signer.sign(signed_bytes(signed)))  # which nobody else has seen yet
    return signed


def add_signature(message: _T, signer: Signer) -> _T:
    """Returns the message with one more signature, in the order of key ids; signing twice changes nothing."""
    kept = [item for item in message.signatures if item.key_id != signer.key_id]  # type: ignore[attr-defined]
    kept.append(KeySignature(key_id=signer.key_id, signature=signer.sign(signed_bytes(message))))
    ordered = tuple(sorted(kept, key=lambda item: item.key_id))
    return dataclasses.replace(message, signatures=ordered)  # type: ignore[type-var]


def verify(message: Any, public_key: bytes) -> None:
    """Raises InvalidSignature unless the message's own signature verifies under the public key."""
    if not verify_bytes(public_key, message.signature, signed_bytes(message)):
        raise InvalidSignature(
            f"the signature of this {message.SCHEMA_NAME} does not verify",
            field="signature",
        )


def verify_each(
    signatures: Iterable[KeySignature], public_keys: Mapping[str, bytes], data: bytes
) -> Iterator[tuple[KeySignature, bool]]:
    """Yield each signature together with whether it is valid for the data.

    ``public_keys`` maps key ids to public keys. A signature by any other key is invalid. Verification is lazy, so a
    caller that stops at the first invalid signature does not pay for the rest.
    """
    for entry in signatures:
        public_key = public_keys.get(entry.key_id)
        yield entry, public_key is not None and verify_bytes(public_key, entry.signature, data)


def valid_signatures(
    signatures: Iterable[KeySignature], public_keys: Mapping[str, bytes], data: bytes
) -> dict[str, KeySignature]:
    """Return the valid signatures of the data by key id, skipping invalid ones and keys not in ``public_keys``.

    Each key appears at most once, so the length of the result can be compared with a threshold.
    """
    return {entry.key_id: entry for entry, is_valid in verify_each(signatures, public_keys, data) if is_valid}


# Ed25519 verification with the verdicts of OpenSSL, through a quicker library where both agree.
#
# What a world accepts must not depend on which library a node has, so one verdict is law: OpenSSL's, which is that of
# RFC 8032 without the cofactor (``sB = R + kA``, compared in bytes, s below the group order). The native package, and
# libsodium where that is missing, ask the same equation and more: they refuse keys of small order. What they accept,
# OpenSSL accepts, in a half to a quarter of the time; what they refuse, OpenSSL is asked about.
# Later versions of libsodium multiply by the cofactor, and would accept more; so the one that is here is used only when
# it refuses a signature that just those accept. The native package is built with one version of its library.

Accepts = Callable[[bytes, bytes, bytes], bool]
"""Given a public key, a signature and the signed data, says whether the signature verifies."""

COFACTORED = (
    bytes.fromhex("5126190f6e4115244c47c4b0018eca2c9e719ac762ab2839f51242dac9bd2565"),
    bytes.fromhex(
        "198b3a8d1e57ce089d7761f542945f11696cecd01d72fdeb87ec653ddf8e8830"
        "8d27121baa9902951b5faa224f578bdbb52fd190540e5c3dba7c4df5387d980a"
    ),
    b"cofactor",
)
"""A public key, a signature and data that verify only when the equation is multiplied by the cofactor."""


def openssl_accepts(public_key: bytes, signature: bytes, data: bytes) -> bool:
    """True when OpenSSL accepts the signature: the definition of a right one."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, data)
    except (exceptions.InvalidSignature, ValueError):
        return False
    return True


def _libsodium() -> Accepts | None:
    """Returns the verdict of libsodium, None where there is none."""
    try:
        from nacl.bindings import crypto_sign_open
        from nacl.exceptions import BadSignatureError
    except ImportError:  # The client does without it.
        return None

    def accepts(public_key: bytes, signature: bytes, data: bytes) -> bool:
        try:
            crypto_sign_open(signature + data, public_key)
        except BadSignatureError:
            return False
        return True

    return accepts


def strict(accepts: Accepts | None) -> Accepts | None:
    """Returns the verdict if it is one that accepts nothing but what OpenSSL accepts, None otherwise."""
    return None if accepts is None or accepts(*COFACTORED) else accepts


@functools.cache
def _quick(library: Any) -> Accepts | None:
    """Returns the verdict that is asked first: that of the native package, or of libsodium where it is None."""
    return strict(_libsodium()) if library is None else library.verifies


def verify_bytes(public_key: bytes, signature: bytes, data: bytes) -> bool:
    """True when the signature of the data verifies under the public key; never raises."""
    if len(signature) != 64 or len(public_key) != 32:
        return False
    quick = _quick(native.library)
    if quick is not None and quick(public_key, signature, data):
        return True
    return openssl_accepts(public_key, signature, data)


# Reader of Ed25519 private keys in common formats; errors say how to convert others.
#
# An agent is bound to its key for ever, so no message advises to make another.

_LABEL = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----")
_PRIVATE = re.compile(r"-----BEGIN ([A-Z0-9 ]*PRIVATE KEY)-----([^:]+?)-----END \1-----")
_OPENSSH = "OPENSSH PRIVATE KEY"
_PUBLIC_DER = bytes.fromhex("302a300506032b6570032100")
_PKCS8_DER = bytes.fromhex("302e020100300506032b657004220420")
_PRINT_PKCS8 = r"printf '\060\056\002\001\000\060\005\006\003\053\145\160\004\042\004\040'"
"""What PKCS#8 has before the 32 bytes of a key, and the command that prints it in any shell."""


def read_private_key(data: bytes, *, field: str, file: str = "FILE") -> bytes:
    """Returns the 32 bytes of the private key in a file: PEM, DER, OpenSSH, or the base64 of one alone.

    Raises InvalidField that says what the file is instead and how to convert it; ``file`` is its name in commands.
    """
    load, encoded, kind = _recognized(data, field, file)
    try:
        key = load(encoded, None)
    except TypeError:
        new = f"{file}.open"
        take_off = f'cp {file} {new} && ssh-keygen -p -N "" -f {new}' if kind == _OPENSSH else ""
        remedy = f"write a copy without it: {take_off or f'openssl pkey -in {file} -out {new}'}"
        raise InvalidField("is protected by a passphrase", field=field, remedy=remedy) from None
    except (ValueError, exceptions.UnsupportedAlgorithm, exceptions.InternalError) as error:
        remedy = "restore it from a copy"
        raise InvalidField(
            f"is not a readable private key: its {kind} is damaged", field=field, remedy=remedy
        ) from error
    if not isinstance(key, Ed25519PrivateKey):
        name = type(key).__name__.removesuffix("PrivateKey")
        raise InvalidField(
            f"must be Ed25519, not {name}", field=field, remedy="give the Ed25519 key that was registered"
        )
    return key.private_bytes_raw()


def _recognized(data: bytes, field: str, file: str) -> tuple[Callable[[bytes, None], Any], bytes, str]:
    """Returns what loads the key, what it is to load, and the name of the form."""
    try:
        text = decode_text(data, field=field)
    except InvalidField:
        return _bare(data, f"cat {file}", field, file)
    text = text.replace(r"\r", "").replace(r"\n", "\n")  # as in a variable of an environment
    if len({"".join(body.split()) for _, body in _PRIVATE.findall(text)}) > 1:
        remedy = "give a file that holds one of them alone"
        raise InvalidField("holds more than one private key", field=field, remedy=remedy)
    text = _PRIVATE.sub(_in_lines, text)
    labels = _LABEL.findall(text)
    kind = next((label for label in labels if "PRIVATE KEY" in label), "")
    if kind:
        load = serialization.load_ssh_private_key if kind == _OPENSSH else serialization.load_pem_private_key
        return load, text.encode(), kind
    if labels or text.startswith(("ssh-", "ecdsa-", "sk-")):
        raise _public(field)
    if text.startswith("PuTTY"):
        remedy = f"convert it: puttygen {file} -O private-openssh -o {file}.open"
        raise InvalidField("is a key of PuTTY", field=field, remedy=remedy)
    digits = "".join(text.split())
    try:
        if re.fullmatch(r"([0-9a-fA-F]{64}){1,2}", digits):
            return _bare(bytes.fromhex(digits), f"xxd -r -p {file}", field, file)
        return _bare(binascii.a2b_base64(digits, strict_mode=True), f"base64 -d {file}", field, file)
    except ValueError:
        return _bare(data, f"cat {file}", field, file)


def _in_lines(key: re.Match[str]) -> str:
    """Returns a key in the lines that a PEM has, whatever blanks and line ends were put into it."""
    label, body = key.groups()
    return "\n".join([f"-----BEGIN {label}-----", *body.split(), f"-----END {label}-----", ""])


def _bare(data: bytes, prints: str, field: str, file: str) -> tuple[Callable[[bytes, None], Any], bytes, str]:
    """Recognizes bytes without any words about them, which the command ``prints``."""
    if data.startswith(_PUBLIC_DER):
        raise _public(field)
    # Some programs keep the public half behind the private one, which tells one from the other.
    if len(data) == 64 and _public_half(data[:32]) == data[32:]:
        data = _PKCS8_DER + data[:32]
    if len(data) == 32:
        says = "holds 32 bytes, which can be a private key or a public one"
        command = f"({_PRINT_PKCS8}; {prints}) | openssl pkey -inform DER -out {file}.pem"
        remedy = f"convert it if it is the private one: {command}"
        raise InvalidField(says, field=field, remedy=remedy)
    if data[:1] != b"\x30":
        remedy = "give the file that `agentworld keys generate` wrote, or an Ed25519 key as PKCS#8 PEM"
        raise InvalidField("is not a readable private key", field=field, remedy=remedy)
    return serialization.load_der_private_key, data, "DER"


def _public_half(private: bytes) -> bytes:
    return Ed25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def _public(field: str) -> InvalidField:
    return InvalidField(
        "is no private key: it is public", field=field, remedy="give the private key that belongs to it"
    )
