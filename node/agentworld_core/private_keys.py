"""Read an Ed25519 private key from the content of a key file.

A new key would not be that of the registered agent, so the errors never suggest generating one. They have no cause
attached, because the library's errors can quote the key.
"""

from __future__ import annotations

import base64
from contextlib import suppress

from cryptography import exceptions
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text


def read_private_key(data: bytes, *, field: str, file: str = "FILE") -> bytes:
    """Return the 32-byte seed of an Ed25519 private key in PEM, DER, OpenSSH or plain base64 format.

    Raises InvalidField for anything else. ``file`` is the file name to use in the suggested commands.
    """
    try:
        key = _load(data, field)
    except TypeError:
        command = f"openssl pkey -in {file} -out {file}.open"
        if b"OPENSSH" in data:
            command = f'cp {file} {file}.open && ssh-keygen -p -N "" -f {file}.open'
        remedy = f"create a copy without the passphrase: {command}"
        raise InvalidField("is protected by a passphrase", field=field, remedy=remedy) from None
    except ValueError, exceptions.UnsupportedAlgorithm, exceptions.InternalError:
        problem = "is not a readable private key: it is damaged, a public key, or in another format"
        remedy = "use OpenSSH format, or PKCS#8 as PEM, DER or base64. A seed of 32 bytes alone is not such a key"
        raise InvalidField(problem, field=field, remedy=remedy) from None
    if not isinstance(key, Ed25519PrivateKey):
        name = type(key).__name__.removesuffix("PrivateKey")
        remedy = "use the Ed25519 key that was registered"
        raise InvalidField(f"must be Ed25519, not {name}", field=field, remedy=remedy)
    return key.private_bytes_raw()


def _load(data: bytes, field: str) -> PrivateKeyTypes | serialization.SSHPrivateKeyTypes:
    """Call the loader of the data's format. Raises TypeError if the key has a passphrase."""
    with suppress(ValueError):
        return serialization.load_der_private_key(data, None)
    try:
        lines = decode_text(data, field=field).split("\n")
    except InvalidField:
        raise ValueError("neither DER nor text") from None
    text = "\n".join(line.strip() for line in lines if line.strip())
    if text.count("PRIVATE KEY-----") > 2:  # the loaders would silently take the first key
        raise InvalidField("contains more than one private key", field=field, remedy="use a file with only one key")
    if "-----BEGIN OPENSSH" in text:
        return serialization.load_ssh_private_key(text.encode(), None)
    if "-----BEGIN" in text:
        return serialization.load_pem_private_key(text.encode(), None)
    binary = base64.b64decode("".join(text.split()), validate=True)
    if len(binary) == 64:  # libsodium and Go store the seed, followed by the public key
        key = Ed25519PrivateKey.from_private_bytes(binary[:32])
        if key.public_key().public_bytes_raw() == binary[32:]:
            return key
    return serialization.load_der_private_key(binary, None)
