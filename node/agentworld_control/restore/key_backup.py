"""The encrypted, signed backup of a world's private keys, network identities and manifests.

Only the backend (the operator or the supervisor) has this data, so it creates the backup and encrypts it with age for
the recipients in ``spec.backup.recipients``. The nodes upload it, because they have the bucket's credentials.

Anyone can encrypt a file for a public key, so encryption does not prove who wrote a backup. The backend therefore also
signs it with the governance keys.
"""

from __future__ import annotations

import base64
import dataclasses
import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NewerFormat, NotAvailable
from agentworld_core.hashing import content_id
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import key_entry, trusted_key_ids, usable_governance
from agentworld_core.membership.rotation import KeyRing
from agentworld_core.messages import Directory, KeyEntry, KeySignature
from agentworld_core.planning.node_config import SealedKeys
from agentworld_core.signing import Ed25519Signer, Signer, valid_signatures
from agentworld_util.extras import how_to_install

FORMAT = 1


@dataclass(frozen=True)
class BackedUpKey:
    """One MembershipKey in a key backup: its public key ring, and the available private keys by generation."""

    ring: KeyRing
    signers: Mapping[int, Ed25519Signer]

    @property
    def needed_generations(self) -> list[KeyEntry]:
        """The generations without the old public keys, of which a stored key ring may have thousands."""
        old_ids = self.ring.old_key_ids
        return [item for item in self.ring.generations if item.key_id not in old_ids or item.generation in self.signers]

    def with_signer(self, entry: KeyEntry, asked: int, signer: Ed25519Signer) -> BackedUpKey:
        """Return a copy with one more key pair: the public ``entry`` and its private key ``signer``.

        An existing key with the same generation number is replaced. ``asked`` is the value that the MembershipKey's
        ``spec.generation`` had when the key was created.
        """
        key = self.with_public_key(entry, asked)
        return BackedUpKey(key.ring, {**key.signers, entry.generation: signer})

    def with_public_key(self, entry: KeyEntry, asked: int) -> BackedUpKey:
        """Return a copy with one more generation, whose private key is held offline."""
        others = [item for item in self.ring.generations if item.generation != entry.generation]
        ring = dataclasses.replace(
            self.ring,
            generations=tuple(sorted((*others, entry), key=lambda item: item.generation)),
            asked={**self.ring.asked, entry.generation: asked},
        )
        return BackedUpKey(ring, {number: key for number, key in self.signers.items() if number != entry.generation})

    def signing_with(self, trusted: Collection[str]) -> BackedUpKey:
        """Return a copy whose active key is the newest private key with an ID in ``trusted``.

        Return this object unchanged if its active key is already trusted and available, or if no such key exists.
        """
        usable = [signer.key_id for _, signer in sorted(self.signers.items()) if signer.key_id in trusted]
        if self.ring.active_key_id in usable or not usable:
            return self
        return BackedUpKey(dataclasses.replace(self.ring, active_key_id=usable[-1]), self.signers)


@dataclass(frozen=True, kw_only=True)
class KeyBackup:
    """Everything besides the blocks that is needed to restore a world: manifests, keys and network identities.

    ``keys`` are keyed by MembershipKey name, and ``identities`` by validator ID. ``agent_seeds`` has the seeds of
    ``spec.agentKeySecrets`` by the name of their Secret.
    """

    manifests: Sequence[Mapping[str, Any]]
    keys: Mapping[str, BackedUpKey]
    identities: Mapping[str, Ed25519Signer]
    agent_seeds: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)

    @property
    def key_ids(self) -> set[str]:
        """The IDs of all keys whose private key is in the backup."""
        return {signer.key_id for key in self.keys.values() for signer in key.signers.values()}

    def encode(self) -> bytes:
        """Serialize the backup as unsigned, unencrypted JSON. Equal backups produce identical bytes."""
        return _canonical_json(self._document())

    def signed(self, signers: Collection[Signer], *, genesis_hash: str, made_ms: int) -> bytes:
        """Serialize the backup as JSON with the genesis hash, the creation time, and a signature from each signer.

        A restore uses the signatures to verify the backup.
        """
        document = self._document() | {"genesisHash": genesis_hash, "madeMs": made_ms}
        data = _signed_bytes(document)
        return _canonical_json(
            document | {"signatures": {signer.key_id: signer.sign(data).hex() for signer in signers}}
        )

    def _document(self) -> dict[str, Any]:
        keys = {
            name: {
                "activeKeyId": key.ring.active_key_id,
                "generations": [
                    {
                        "generation": entry.generation,
                        "asked": key.ring.asked.get(entry.generation, entry.generation),
                        "publicKey": entry.public_key.hex(),
                        "privateKey": _to_pem(key.signers.get(entry.generation)),
                    }
                    for entry in key.needed_generations
                ],
            }
            for name, key in self.keys.items()
        }
        document: dict[str, Any] = {
            "format": FORMAT,
            "manifests": list(self.manifests),
            "keys": keys,
            "identities": {name: _to_pem(signer) for name, signer in self.identities.items()},
        }
        if self.agent_seeds:  # An empty entry would change the backup, and so the node configuration, of every world.
            document["agentSeeds"] = dict(self.agent_seeds)
        return document

    def completed(self, others: Sequence[KeyBackup], directory: Directory) -> KeyBackup:
        """Return a copy of this backup, with missing private keys and network identities filled in from other backups.

        Only the keys and identities that the membership ``directory`` trusts are taken. Each MembershipKey in the
        result signs with a trusted key, if it has one.

        One backup may not be enough: the newest may have been created after a key was lost, and a restore to an older
        block needs the keys of that time.
        """
        trusted, keys = trusted_key_ids(directory), dict(self.keys)
        for name, other in [(name, key) for backup in others for name, key in backup.keys.items()]:
            merged = keys.get(name, BackedUpKey(KeyRing(), {}))
            for entry in other.ring.generations:
                signer = other.signers.get(entry.generation)
                # Another history of the world may have used the same generation number for a different key.
                present = merged.signers.get(entry.generation)
                if entry.key_id in trusted and signer is not None and not (present and present.key_id in trusted):
                    merged = merged.with_signer(entry, other.ring.asked.get(entry.generation, entry.generation), signer)
            keys[name] = merged
        peer_ids = {member.member_id: member.peer_id for member in directory.members}
        other_identities = [item for backup in others for item in backup.identities.items()]
        listed_identities = {
            node_id: identity
            for node_id, identity in other_identities
            if peer_ids.get(node_id) == peer_id_of(identity.public_key)
        }
        active = {name: key.signing_with(trusted) for name, key in keys.items()}
        return dataclasses.replace(self, keys=active, identities={**self.identities, **listed_identities})

    @staticmethod
    def decode(data: bytes) -> KeyBackup:
        """Parse a key backup from unencrypted JSON, without verifying its signatures.

        Raise NewerFormat if its format version is unknown, and InvalidField if it is malformed.
        """
        try:
            document = json.loads(data)
            if document["format"] != FORMAT:
                raise NewerFormat("the key backup", document["format"], known=FORMAT, field="keys")
            return KeyBackup(
                manifests=tuple(document["manifests"]),
                keys={name: _parse_key(item) for name, item in document["keys"].items()},
                identities={name: Ed25519Signer.from_pem(pem.encode()) for name, pem in document["identities"].items()},
                agent_seeds={name: str(seed) for name, seed in document.get("agentSeeds", {}).items()},
            )
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            raise InvalidField("is not a valid key backup", field="keys") from error


def _canonical_json(document: Mapping[str, Any]) -> bytes:
    """Serialize a document as JSON with sorted keys. Signatures cover these exact bytes."""
    return (json.dumps(document, indent=2, sort_keys=True) + "\n").encode()


def _to_pem(signer: Ed25519Signer | None) -> str | None:
    return None if signer is None else signer.pem().decode()


def _parse_key(item: Mapping[str, Any]) -> BackedUpKey:
    """Parse one entry of a backup's ``keys``."""
    rows = item["generations"]
    ring = KeyRing(
        generations=tuple(key_entry(bytes.fromhex(row["publicKey"]), row["generation"]) for row in rows),
        asked={row["generation"]: row["asked"] for row in rows},
        active_key_id=item["activeKeyId"],
    )
    private = {row["generation"]: row["privateKey"] for row in rows if row["privateKey"]}
    return BackedUpKey(ring, {number: Ed25519Signer.from_pem(pem.encode()) for number, pem in private.items()})


def strip_to_manifest(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Reduce a stored Kubernetes object to a manifest that can be applied again: kind, name, labels and spec."""
    metadata = {name: stored["metadata"][name] for name in ("name", "labels") if stored["metadata"].get(name)}
    return {"apiVersion": stored["apiVersion"], "kind": stored["kind"], "metadata": metadata, "spec": stored["spec"]}


# Encryption uses age, so that users can decrypt a backup without this software.

_IDENTITY_REMEDY = "specify the identity file that `age-keygen` created for one of spec.backup.recipients"


def seal(
    kept: KeyBackup,
    recipients: Sequence[str],
    *,
    before: SealedKeys,
    now_ms: int,
    genesis_hash: str = "",
    signers: Collection[Signer] = (),
) -> SealedKeys:
    """Sign a key backup, encrypt it for the age ``recipients``, and return it with its name in the bucket.

    Return ``before`` if the content, recipients and signers are unchanged, and an empty value if there are no
    recipients. ``signers`` are the backend's governance keys; a restore fully trusts only a backup that enough of them
    have signed. Raise NotAvailable if the age library is not installed.

    The name consists of the creation time, so that the newest backup sorts last, and a hash of the content. The hash
    reveals nothing, because the content includes private keys, which cannot be guessed.
    """
    if not recipients:
        return SealedKeys()
    lines = [*sorted(recipients), genesis_hash, *sorted(signer.key_id for signer in signers)]
    digest = content_id("\n".join(lines).encode() + b"\n" + kept.encode())[:32]
    if before.name.endswith(digest):
        return before
    age = _import_age()
    content = kept.signed(signers, genesis_hash=genesis_hash, made_ms=now_ms)
    sealed = age.encrypt(content, [age.x25519.Recipient.from_str(recipient) for recipient in recipients])
    return SealedKeys(name=f"{now_ms:015d}-{digest}", data=base64.b64encode(sealed).decode())


@dataclass(frozen=True, kw_only=True)
class DecryptedBackup:
    """A decrypted key backup with its signatures, which have not been verified yet.

    Anyone can encrypt a backup for a public key and upload it, so check ``is_by`` before trusting it. ``signed`` holds
    the bytes that the signatures cover. An unsigned backup has only ``kept``.
    """

    kept: KeyBackup
    made_ms: int = 0
    genesis_hash: str = ""
    signed: bytes = b""
    signatures: Mapping[str, bytes] = dataclasses.field(default_factory=dict)

    def is_by(self, directory: Directory, *, genesis_hash: str, revoked: Collection[str]) -> bool:
        """Return whether the backup is for this genesis and is signed by the directory's threshold of governance keys.

        Signatures of the keys in ``revoked`` do not count.
        """
        public_keys = {key.key_id: key.public_key for key in usable_governance(directory, revoked)}
        signatures = [KeySignature(key_id, signature) for key_id, signature in self.signatures.items()]
        valid = valid_signatures(signatures, public_keys, self.signed)
        return self.genesis_hash == genesis_hash and len(valid) >= directory.governance_threshold


def unseal(sealed: bytes, identities: str) -> KeyBackup:
    """Decrypt a key backup without verifying its signatures. ``identities`` is the text of an ``age-keygen`` file."""
    return decrypt_backup(sealed, identities).kept


def decrypt_backup(sealed: bytes, identities: str) -> DecryptedBackup:
    """Decrypt a key backup, and return it with its unverified signatures.

    ``identities`` is the text of a key file that ``age-keygen`` wrote. Raise InvalidField if it holds no valid age key,
    if its keys cannot decrypt the backup, or if the content is malformed.
    """
    age = _import_age()
    lines = [line.strip() for line in identities.splitlines()]
    try:
        keys = [age.x25519.Identity.from_str(line) for line in lines if line and not line.startswith("#")]
    except age.IdentityError:
        raise InvalidField("does not contain an age private key", field="--identity", remedy=_IDENTITY_REMEDY) from None
    try:
        content = age.decrypt(sealed, keys)
    except age.DecryptError:
        raise InvalidField(
            "cannot decrypt the key backup of this world", field="--identity", remedy=_IDENTITY_REMEDY
        ) from None
    backup, document = KeyBackup.decode(content), json.loads(content)
    try:
        return DecryptedBackup(
            kept=backup,
            made_ms=int(document["madeMs"]),
            genesis_hash=str(document["genesisHash"]),
            signatures={key_id: bytes.fromhex(text) for key_id, text in document.pop("signatures").items()},
            signed=_signed_bytes(document),
        )
    except ValueError, LookupError, TypeError, AttributeError:  # the earliest stored backups are unsigned
        return DecryptedBackup(kept=backup)


def _signed_bytes(document: Mapping[str, Any]) -> bytes:
    """Return the bytes that a backup's signatures cover: a domain prefix followed by the JSON document.

    No protocol message uses this prefix, so a signature of a message cannot be passed off as that of a backup.
    """
    return b"agentworld/v1/kept_keys\0" + _canonical_json(document)


def _import_age() -> Any:
    """Import and return the age library, or raise NotAvailable if it is not installed."""
    # The import is lazy because the library is optional, and few worlds have a key backup.
    try:
        import pyrage
    except ImportError as error:
        message = "the library that encrypts and decrypts key backups is not installed"
        remedy = f"install it{how_to_install('node')}"
        raise NotAvailable(message, field="spec.backup.recipients", remedy=remedy) from error
    return pyrage
