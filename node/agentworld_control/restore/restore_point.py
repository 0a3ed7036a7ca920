"""Find a restore point in a world's bucket, and check that the world can resume from it.

The bucket is untrusted: its membership directories, revocations and key backups are accepted only if a chain of
signatures links them to the genesis. Only small objects are read here. The nodes verify and execute the blocks later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from agentworld_client.bucket.source import BucketSource
from agentworld_client.util.text import listing
from agentworld_control.restore.key_backup import DecryptedBackup, KeyBackup, decrypt_backup
from agentworld_control.restore.unsigned_backup import select_listed_keys
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.manifests.resources import Resource, Validator
from agentworld_core.membership.directory import check_next_directory, missing_voters
from agentworld_core.membership.parties import governance_keys
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import Directory, Revocation
from agentworld_core.planning.topology import Topology


@dataclass(frozen=True, kw_only=True)
class RestorePoint:
    """The verified membership, keys and revocations that a bucket provides for restoring a world at ``height``.

    ``is_past`` is whether the bucket has later blocks, and ``directory`` is the membership directory at ``height``.
    ``kept`` is the newest key backup that governance has signed, or None if there is none. ``opened`` are all backups
    that could be decrypted, newest first; only keys that the directory lists are taken from them. ``ignored`` holds
    warnings about data that failed verification.
    """

    height: int
    is_past: bool
    directory: Directory
    kept: KeyBackup | None
    opened: tuple[KeyBackup, ...] = ()
    revocations: tuple[Revocation, ...] = ()
    ignored: tuple[str, ...] = ()

    def keys(self, topology: Topology) -> KeyBackup | None:
        """Return the keys and manifests for resuming the world with this topology, or None if no backup was decrypted.

        The result is the newest signed backup, plus the keys from all other backups that the membership directory
        lists. The other backups matter because the newest may have been created after a key was lost, and a restore to
        an older block needs the keys of that time.
        """
        if not self.opened:
            return self.kept
        listed = select_listed_keys(self.opened, self.directory, topology)
        return listed if self.kept is None else self.kept.completed([listed], self.directory)


async def find_restore_point(source: BucketSource, *, height: int | None, identity: str | None) -> RestorePoint:
    """Read and verify the restore point at ``height``, or at the bucket's newest block if ``height`` is None.

    ``identity`` is the text of an age key file that decrypts the key backups; with None, no keys are read. The bucket
    is untrusted, so everything is verified by signatures that lead back to the genesis. Raise an AgentWorldError that
    explains what is missing or invalid.
    """
    if height is None:
        newest = 0 if (tip := await source.tip()) is None else tip.height
    else:
        newest = await source.last_height()  # the blocks after `height` may be damaged
    if not newest:
        remedy = (
            "wait until storage.bucketComplete is true in the World's status. Nodes of older releases do not list"
            " their blocks in the bucket"
        )
        raise NotFound("the bucket does not list any blocks of this world yet", field="bucket", remedy=remedy)
    if height is not None and height > newest:
        raise NotAvailable(f"the newest block in the bucket is at height {newest}", field="--height", value=height)
    last = await source.block(newest if height is None else height)
    directories, ignored = await _read_directories(source)
    epoch = last.block.directory_epoch
    if not 1 <= epoch <= len(directories):
        raise NotFound(
            "the bucket has no valid membership directory for this epoch",
            field="epoch",
            value=epoch,
            remedy="; ".join(ignored) or None,
        )
    # Verify the block's signatures. Otherwise the holder of a retired governance key could forge a block that names an
    # epoch in which that key was valid, and then sign key backups and revocations with it.
    check_standalone(last, directories[epoch - 1])
    # Key backups and revocations may be newer than the block, so later directories can verify them too.
    current_and_later = directories[epoch - 1 :]
    revocations, revocation_warnings = await _read_revocations(source, current_and_later)
    signed_backup, decrypted = None, tuple[KeyBackup, ...]()
    if identity is not None:
        signed_backup, decrypted = await _read_key_backups(
            source, identity, current_and_later, revoked=[item.key_id for item in revocations]
        )
        if not signed_backup:
            ignored += (_UNSIGNED_WARNING,)
    return RestorePoint(
        height=last.block.height,
        is_past=last.block.height < newest,
        directory=directories[epoch - 1],
        kept=signed_backup,
        opened=decrypted,
        revocations=revocations,
        ignored=(*ignored, *revocation_warnings),
    )


_UNSIGNED_WARNING = (
    "no key backup in the bucket is signed by enough governance keys, so only the keys and members listed in the"
    " signed membership directory are restored. You must supply all other settings of the world's manifests again"
)


async def _read_directories(source: BucketSource) -> tuple[list[Directory], tuple[str, ...]]:
    """Return the verified chain of membership directories from the genesis on, and a warning for each invalid one."""
    first, *others = await source.directories()
    chain, warnings = [first], list[str]()
    for directory in others:
        try:
            check_next_directory(chain[-1], directory)
        except AgentWorldError as error:
            warnings.append(f"ignoring a membership directory of epoch {directory.epoch}: {error}")
        else:
            chain.append(directory)
    return chain, tuple(warnings)


async def _read_revocations(
    source: BucketSource, directories: Sequence[Directory]
) -> tuple[tuple[Revocation, ...], tuple[str, ...]]:
    """Return the bucket's revocations that are valid under one of the directories, and a warning if others exist."""
    verified, unverified_key_ids = list[Revocation](), list[str]()
    for statement in (await source.revocations()).statements:
        await asyncio.sleep(0)  # there may be thousands, so let the operator's other tasks run
        if any(_is_valid_revocation(directory, statement) for directory in directories):
            verified.append(statement)
        else:
            unverified_key_ids.append(statement.key_id)
    if not unverified_key_ids:
        return tuple(verified), ()
    warning = (
        "ignoring the revocations of these keys, because they lack valid governance signatures:"
        f" {listing(unverified_key_ids)}"
    )
    return tuple(verified), (warning,)


def _is_valid_revocation(directory: Directory, statement: Revocation) -> bool:
    """Return whether the directory's governance keys have validly signed the revocation."""
    try:
        check_revocation(statement, directory, forced=True)
    except AgentWorldError:
        return False
    return True


async def _read_key_backups(
    source: BucketSource, identity: str, directories: Sequence[Directory], *, revoked: Collection[str]
) -> tuple[KeyBackup | None, tuple[KeyBackup, ...]]:
    """Decrypt the bucket's key backups, and return the newest one that governance has signed, and all of them.

    The first value is None if no backup is validly signed. Raise NotFound if the bucket has no backups, and
    InvalidField if ``identity`` decrypts none of them.
    """
    encrypted = await source.sealed_keys()
    if not encrypted:
        remedy = "use --keys to specify the `keys` directory from a copy of the world"
        raise NotFound("the bucket contains no key backup of this world", field="--identity", remedy=remedy)
    decrypted, first_error = list[DecryptedBackup](), None
    for data in encrypted:
        try:
            decrypted.append(decrypt_backup(data, identity))
        except InvalidField as error:  # encrypted for previous recipients, or uploaded by an outsider
            first_error = first_error or error
    if first_error is not None and not decrypted:
        raise first_error
    signed = [
        backup
        for backup in decrypted
        if any(backup.is_by(item, genesis_hash=source.genesis_hash, revoked=revoked) for item in directories)
    ]
    newest = max(signed, key=lambda backup: backup.made_ms, default=None)
    signed_backup = newest.kept if newest else None
    return signed_backup, tuple(backup.kept for backup in decrypted)


async def last_directory(source: BucketSource, copy: RestorePoint) -> Directory:
    """Return the newest membership directory that is committed in the blocks up to the restore point ``copy``.

    A directory becomes active only some blocks after it is committed. The result is therefore either the directory that
    is active at the restore point, or its successor.
    """
    for directory in (await source.directories())[copy.directory.epoch : copy.directory.epoch + 1]:
        for height in range(max(1, copy.height + 1 - directory.activation_delay), copy.height + 1):
            change = (await source.header(height)).directory_change
            if change is not None and change.epoch == directory.epoch:
                return directory
    return copy.directory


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
