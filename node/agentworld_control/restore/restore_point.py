"""Find a restore point in a world's bucket, and check that the world can resume from it.

The bucket is untrusted: its membership directories, revocations and key backups are accepted only if a chain of
signatures links them to the genesis. Only small objects are read here. The nodes verify and execute the blocks later.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Any

from agentworld_client.bucket.ragged_end import find_ragged_end
from agentworld_client.bucket.restorable import check_restorable
from agentworld_client.bucket.source import BucketSource
from agentworld_control.backend import order_revocations
from agentworld_control.restore.key_backup import BackedUpKey, DecryptedBackup, KeyBackup, decrypt_backup
from agentworld_control.restore.unsigned_backup import find_offline_key_ids, restrict_to_party, select_listed_keys
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.manifests.resources import Resource, Validator
from agentworld_core.membership.directory import missing_voters, trusted_key_ids
from agentworld_core.membership.directory_chain import Governances, collect_omitted
from agentworld_core.membership.omitted import OmittedRevocations
from agentworld_core.membership.parties import governance_keys
from agentworld_core.messages import Directory, Revocation
from agentworld_core.planning.topology import Topology

FIRST_KEY_BACKUPS = 256
"""Each rotation leaves a few key backups. A restore reads more than this many only if they lack a key."""


@dataclass(frozen=True, kw_only=True)
class RestorePoint:
    """The verified membership, keys and revocations that a bucket provides for restoring a world at ``height``.

    ``is_past`` is whether the bucket has later blocks, and ``directory`` is the membership directory at ``height``.
    ``kept`` is the newest key backup that governance has signed, or None if there is none. ``opened`` are all backups
    that could be decrypted, newest first; only keys that the directory lists are taken from them. ``ignored`` holds
    warnings about data that failed verification. ``history`` has the directories of all known epochs, and ``committed``
    is the newest one in the blocks up to ``height``.
    """

    height: int
    is_past: bool
    directory: Directory
    kept: KeyBackup | None
    opened: tuple[KeyBackup, ...] = ()
    revocations: tuple[Revocation, ...] = ()
    ignored: tuple[str, ...] = ()
    history: tuple[Directory, ...] = ()
    committed: Directory | None = None

    @property
    def key_ids(self) -> set[str]:
        """The IDs of the private keys in all decrypted backups."""
        return {key_id for backup in self.opened for key_id in backup.key_ids}

    @property
    def revoked_key_ids(self) -> set[str]:
        """The IDs of all keys that are known to be revoked, even after ``height``."""
        omitted = collect_omitted(self.history)
        listed = {item.key_id for directory in self.history[-1:] for item in omitted.with_listed(directory)}
        return listed.union(item.key_id for item in self.revocations)

    @property
    def omitted(self) -> OmittedRevocations:
        """The revocations that the newest directory in the blocks up to ``height`` omits."""
        return collect_omitted(self.history[: (self.committed or self.directory).epoch])

    @property
    def ordered_revocations(self) -> list[Revocation]:
        """The revocations, starting with those that the restored world needs most."""
        return list(order_revocations(self.revocations, self.committed or self.directory, self.omitted).values())

    def list_members(self, party: str) -> list[str]:
        """Return the IDs of the members of the active and of the committed directory, or only those of a party."""
        directories = [restrict_to_party(item, party) for item in (self.directory, self.committed or self.directory)]
        return sorted({member.member_id for directory in directories for member in directory.members})

    def keys(self, topology: Topology) -> KeyBackup | None:
        """Return the keys and manifests for resuming the world with this topology, or None if no backup was decrypted.

        The result is the newest signed backup, plus the keys from all other backups that the membership directory
        lists. The other backups matter because the newest may have been created after a key was lost, and a restore to
        an older block needs the keys of that time.
        """
        if not self.opened:
            return self.kept
        backup = self.kept or KeyBackup(manifests=(), keys={}, identities={})
        offline, committed = find_offline_key_ids(self.opened, topology.keys), self.committed or self.directory
        # The active directory comes last, so that it decides which key and identity each node starts with.
        for directory in (*self.history[-1:], committed, self.directory):
            listed = select_listed_keys(self.opened, restrict_to_party(directory, topology.party), topology)
            backup = backup.completed([listed], directory)
            keys = {name: _with_offline_keys(backup.keys[name], key, offline) for name, key in listed.keys.items()}
            backup = dataclasses.replace(
                backup, keys={**backup.keys, **keys}, manifests=(self.kept or listed).manifests
            )
        valid = trusted_key_ids(self.directory) - self.revoked_key_ids
        lasting = valid & trusted_key_ids(committed)
        keys = {name: key.signing_with(valid).signing_with(lasting) for name, key in backup.keys.items()}
        return dataclasses.replace(backup, keys={name: key for name, key in keys.items() if key.ring.generations})


def _with_offline_keys(key: BackedUpKey, listed: BackedUpKey, offline: Collection[str]) -> BackedUpKey:
    """Add the offline keys of ``listed`` to a key ring. A lost key stays out, so that the control plane replaces it."""
    for entry in listed.ring.generations:
        if entry.key_id in offline and key.ring.by_id(entry.key_id) is None:
            key = key.with_public_key(entry, listed.ring.asked[entry.generation])
            key = BackedUpKey(dataclasses.replace(key.ring, active_key_id=entry.key_id), key.signers)
    return key


async def find_restore_point(
    source: BucketSource, *, height: int | None, identity: str | None, has_other_keys: bool = False
) -> RestorePoint:
    """Read and verify the restore point at ``height``, or at the bucket's newest block if ``height`` is None.

    ``identity`` is the text of an age key file that decrypts the key backups; with None, no keys are read. The bucket
    is untrusted, so everything is verified by signatures that lead back to the genesis. Raise an AgentWorldError that
    explains what is missing or invalid. With ``has_other_keys``, a bucket without key backups is accepted.
    """
    end_warnings = tuple[str, ...]()
    if height is None:
        height, end_warnings = await find_ragged_end(source)
    chain = await check_restorable(source, height=height)
    point = RestorePoint(
        height=chain.height,
        is_past=chain.is_past,
        directory=chain.active,
        kept=None,
        revocations=chain.revocations,
        ignored=(*end_warnings, *chain.warnings),
        history=chain.directories,
        committed=chain.committed,
    )
    return await open_key_backups(source, point, identity=identity, has_other_keys=has_other_keys)


async def open_key_backups(
    source: BucketSource, point: RestorePoint, *, identity: str | None, has_other_keys: bool
) -> RestorePoint:
    """Add the key backups to a restore point that was found without an ``identity``."""
    if identity is None:
        return point
    near_ms = point.directory.issued_at_ms
    if encrypted := await source.sealed_keys(near_ms=near_ms, limit=FIRST_KEY_BACKUPS):
        add_backups = partial(_with_key_backups, point, identity=identity, genesis_hash=source.genesis_hash)
        if len(encrypted) == FIRST_KEY_BACKUPS:
            with contextlib.suppress(InvalidField):  # raised again below, unless the identity fits another backup
                if _has_all_keys(opened := await asyncio.to_thread(add_backups, encrypted)):
                    return opened
            encrypted = await source.sealed_keys(near_ms=near_ms)
        return await asyncio.to_thread(add_backups, encrypted)
    if has_other_keys:
        return dataclasses.replace(point, ignored=(*point.ignored, NO_KEY_BACKUP))
    remedy = "use --keys to specify the `keys` directory from a copy of the world, and -f for its manifests"
    raise NotFound(NO_KEY_BACKUP, field="--identity", remedy=remedy)


NO_KEY_BACKUP = "the bucket contains no key backup of this world"
_UNSIGNED_WARNING = (
    "no key backup in the bucket is signed by enough governance keys, so only the keys and members listed in the"
    " signed membership directory are restored. You must supply all other settings of the world's manifests again"
)


def _has_all_keys(point: RestorePoint) -> bool:
    needed = trusted_key_ids(point.directory) | trusted_key_ids(point.committed or point.directory)
    return point.kept is not None and needed <= point.key_ids


def _with_key_backups(
    point: RestorePoint, encrypted: Sequence[bytes], *, identity: str, genesis_hash: str
) -> RestorePoint:
    """Add the key backups, given newest first. Raise InvalidField if ``identity`` decrypts none of them."""
    decrypted, first_error, warnings = list[DecryptedBackup](), None, list(point.ignored)
    for data in encrypted:
        try:
            decrypted.append(decrypt_backup(data, identity))
        except InvalidField as error:  # encrypted for other recipients, damaged, or uploaded by an outsider
            if first_error is None and not decrypted:
                first_error = error
                warnings.append("the newest key backup is damaged or has other recipients, so older ones are used")
    if first_error is not None and not decrypted:
        raise first_error
    # Key backups may be newer than the block, so later directories can verify them too.
    governances, revoked = Governances(point.history[point.directory.epoch - 1 :]), point.revoked_key_ids
    signed = (
        backup
        for backup in sorted(decrypted, key=lambda backup: -backup.made_ms)
        for directory in governances.with_keys(backup.signatures)
        if backup.is_by(directory, genesis_hash=genesis_hash, revoked=revoked)
    )
    newest = next(signed, None)
    if newest is None:
        warnings.append(_UNSIGNED_WARNING)
    opened = tuple(backup.kept for backup in decrypted)
    return dataclasses.replace(point, kept=newest.kept if newest else None, opened=opened, ignored=tuple(warnings))


async def last_directory(source: BucketSource, copy: RestorePoint) -> Directory:
    """Return the newest membership directory that is committed in the blocks up to the restore point ``copy``.

    A directory becomes active only some blocks after it is committed. The result is therefore either the directory that
    is active at the restore point, or its successor.
    """
    return copy.committed or (await check_restorable(source, height=copy.height)).committed


def check_voters(directory: Directory, key_ids: Collection[str], party: str = "") -> None:
    """Raise InvalidField unless the private keys in ``key_ids`` are enough for a restored world to make progress.

    Validators with a quorum of votes must have a trusted key, because new validators can only be added by committing a
    block. A party of a shared world needs only its governance key, with which it can replace all its other keys.
    """
    party_key_ids = [key_id for name, key_id in governance_keys(directory).items() if party in (name, "")]
    if (party or party_key_ids) and not any(key_id in key_ids for key_id in party_key_ids):
        owner = f"party {party}" if party else "this party"
        message = f"the governance key of {owner} is missing"
        remedy = (
            "decrypt the key backup in the bucket with --identity FILE. If the keys are lost, join the world again"
            " with a new card"
        )
        raise InvalidField(message, field="keys", remedy=remedy)
    if missing := missing_voters(directory, key_ids):
        raise InvalidField(
            f"the keys of {', '.join(missing)} are missing, and no block can be committed without them",
            field="keys",
            remedy=(
                "decrypt the key backup in the bucket with --identity FILE, or use --keys to specify the `keys`"
                " directory from a copy of the world. If the keys are permanently lost, --new-keys generates new keys,"
                " which the holders of the governance keys must approve by signing"
            ),
        )


def identity_secrets(resources: Iterable[Resource], kept: KeyBackup) -> list[dict[str, Any]]:
    """Rebuild, from a key backup, the user-provided Secrets in which Validators expect their network identities."""
    entries: dict[str, dict[str, str]] = {}
    for validator in (item for item in resources if isinstance(item, Validator)):
        secret_ref, identity = validator.spec.identity.secret_ref, kept.identities.get(validator.spec.validator_id)
        if secret_ref is not None and identity is not None:
            entries.setdefault(secret_ref.name, {})[secret_ref.key] = identity.pem().decode()
    return [
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}
        for name, data in entries.items()
    ]
