"""Verify the blocks of a source without storing them, and resume after an interruption.

Without a replay, a verifier needs only the last block and the membership directories to continue. We save this position
in the user's data directory, and delete it at the end, so that a later run checks the whole source again.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_client.source import WorldSource
from agentworld_core.codec import decode, decode_value, encode, encode_value
from agentworld_core.consensus.certificates import round_of
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.membership.directory import directory_hash
from agentworld_core.messages import Directory
from agentworld_util.clock import monotonic_ms
from agentworld_util.files import user_data_dir, write_atomically

log = logging.getLogger(__name__)

SAVE_INTERVAL_MS = 5000


@dataclass(frozen=True, kw_only=True)
class _Position:
    """The last verified block, with the number of actions and the membership directories up to it."""

    height: int
    block_hash: str
    actions: int
    directories: tuple[ScheduledDirectory, ...]


async def verify_resumably(
    source: WorldSource, *, up_to: int, trusted_genesis: str | None, progress: Callable[[int, int], None]
) -> None:
    """Verify a source's blocks up to a height without executing them, resuming an interrupted earlier run.

    ``progress`` is called with the verified height and the target height. Raise the errors of ``Verifier.verify``.
    """
    verifier = Verifier(await source.genesis(), trusted_genesis=trusted_genesis)
    path = user_data_dir() / ".verifying" / verifier.genesis_hash
    position = _load(path)
    if position is not None and 0 < position.height <= up_to and await _resume(verifier, source, position):
        log.warning("resuming after block %d; to verify all blocks again, delete %s", position.height, path)
    saved_at_ms, can_save = monotonic_ms(), True

    def save_and_report(done: int, goal: int) -> None:
        nonlocal saved_at_ms, can_save
        if can_save and monotonic_ms() - saved_at_ms >= SAVE_INTERVAL_MS:
            can_save = _save(path, verifier)
            saved_at_ms = monotonic_ms()
        progress(done, goal)

    try:
        await verifier.verify(source, up_to=up_to, progress=save_and_report)
    except VerificationFailed:
        _delete(path)  # if the position itself is wrong, every run that resumed from it would fail too
        raise
    _delete(path)


async def _resume(verifier: Verifier, source: WorldSource, position: _Position) -> bool:
    """Make the verifier continue after the last block that an interrupted run has verified.

    Return False, and change nothing, if the source now has a different block at that height.
    """
    bundle = await source.block(position.height)
    block = bundle.block
    if block_hash_of(block) != position.block_hash:
        return False
    chain = dataclasses.replace(
        verifier.chain,
        height=block.height,
        block_hash=position.block_hash,
        state_root=block.state_root,
        round=round_of(block),
        time_ms=block.timestamp_ms,
        directories=position.directories,
    )
    verifier.resume(chain, actions=position.actions, certificate=bundle.certificate)
    return True


def _save(path: Path, verifier: Verifier) -> bool:
    """Save the verifier's position. Return False if that fails, which must not stop a restore."""
    chain = verifier.chain
    directories = [[encode(entry.directory), entry.effective_height] for entry in chain.directories]
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, encode_value([chain.height, chain.block_hash, verifier.report().actions, directories]))
    except OSError as error:
        log.warning(
            "failed to save progress to %s, so the verification cannot resume after an interruption: %s",
            path,
            error.strerror,
        )
        return False
    return True


def _load(path: Path) -> _Position | None:
    """Return the saved position, or None if there is none or it cannot be read."""
    try:
        match decode_value(path.read_bytes()):
            case [int(height), str(block_hash), int(actions), list(entries)]:
                directories = tuple(accumulate(map(_parse_directory, entries), _link))
                return _Position(height=height, block_hash=block_hash, actions=actions, directories=directories)
        raise ValueError("the file does not contain a saved verification position")
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError, AgentWorldError) as error:
        log.warning("ignoring %s, so the verification starts at the genesis: %s", path, error)
        return None


def _link(previous: ScheduledDirectory, entry: ScheduledDirectory) -> ScheduledDirectory:
    return previous.then(entry.directory, entry.effective_height)


def _parse_directory(entry: object) -> ScheduledDirectory:
    match entry:
        case [bytes(encoded), int(effective_height)]:
            directory = decode(Directory, encoded)
            return ScheduledDirectory(directory, directory_hash(directory), effective_height)
    raise ValueError("the file contains a malformed membership directory")


def _delete(path: Path) -> None:
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            path.unlink()
    except OSError as error:
        log.warning("cannot delete %s: %s", path, error.strerror)
