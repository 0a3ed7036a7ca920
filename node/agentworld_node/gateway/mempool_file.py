"""Save the mempool to a file at shutdown, and restore it at the next start.

The file is deleted only when the node is running and every action in it is in the mempool, committed, or refused. A
failed start or an exit with an error therefore loses nothing. An action may not fit into the mempool, because the
limits were lowered or other actions arrived first. It then stays in the file, and is retried until it fits.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_core.codec import decode, decode_value, encode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NewerFormat
from agentworld_core.hashing import digest
from agentworld_core.messages import ActionEnvelope
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem, unused_path, write_durably

log = logging.getLogger(__name__)

RESTORE_CHUNK_ACTIONS = 512
RETRY_SECONDS = 3.0


@dataclass(eq=False)
class MempoolPersistence:
    """Restores the saved mempool at startup, and saves the mempool at shutdown.

    ``restore_actions`` adds saved actions to the mempool, and returns the ones for which there is no room yet.
    ``pending_actions`` returns the current content of the mempool.
    """

    file: MempoolFile
    restore_actions: Callable[[Sequence[SavedAction]], Awaitable[list[SavedAction]]]
    pending_actions: Callable[[], list[SavedAction]]
    _unrestored: list[SavedAction] = dataclasses.field(default_factory=list)
    _loaded: bool = False

    async def restore(self) -> None:
        """Load the mempool file, verify its actions, and add as many to the mempool as fit. The file is kept."""
        self._unrestored = await asyncio.to_thread(self.file.load)
        self._loaded = True
        if self._unrestored:
            log.info("verifying %d actions that were pending when the node stopped", len(self._unrestored))
            await self._restore_remaining()

    async def run(self) -> None:
        """Retry the saved actions that did not fit into the mempool until none is left, then delete the file.

        Call this only after the node has started successfully, so that a failed start keeps the file.
        """
        while self._unrestored:
            await asyncio.sleep(RETRY_SECONDS)
            await self._restore_remaining()
        try:
            self.file.remove()  # not in a thread, where it could delete the file that a shutdown has just written
        except OSError as error:
            log.warning(
                "failed to remove %s, so it will be loaded again at the next start, which is harmless: %s",
                self.file.path,
                error,
            )

    async def save(self) -> None:
        """Write the mempool and any actions that are not yet restored to the file, or delete it if there are none.

        Do nothing if the file was never loaded, to avoid overwriting it. A write error is logged, not raised.
        """
        if not self._loaded:
            return
        actions = [*self.pending_actions(), *self._unrestored]
        try:
            if actions:
                await asyncio.to_thread(self.file.write, actions)
                log.info("saved %d pending actions for the next start", len(actions))
            else:
                await asyncio.to_thread(self.file.remove)
        except OSError as error:
            log.warning("failed to save %d pending actions for the next start: %s", len(actions), error)

    async def _restore_remaining(self) -> None:
        """Try once to restore each remaining saved action, and keep the ones that do not fit yet."""
        remaining = len(self._unrestored)
        while remaining > 0:
            chunk = self._unrestored[: min(RESTORE_CHUNK_ACTIONS, remaining)]
            to_retry = await self.restore_actions(chunk)
            # Remove the chunk only after it has been restored, so that a shutdown in between still saves it.
            self._unrestored = [*self._unrestored[len(chunk) :], *to_retry]
            remaining -= len(chunk)
        if self._unrestored:
            log.info("%d saved actions are waiting for space in the mempool", len(self._unrestored))


# The file starts with the BLAKE3 digest of the rest, which is a map in deterministic CBOR. Its content is not trusted:
# the actions are verified again, like the ones from an unknown peer.

MAX_FILE_BYTES = 512 * 1024 * 1024
_FORMAT, _FORMAT_VERSION = "agentworld-pool-{}", 1
_DIGEST_BYTES = 32


class PoolDamaged(AgentWorldError):
    """The saved mempool file is corrupt or is not such a file. The node renames it and starts without it."""

    code = "pool_damaged"


@dataclass(frozen=True, kw_only=True)
class SavedAction:
    """A mempool entry as it is saved over a restart. The field names are keys in the file.

    ``source`` is the address or peer that delivered the action, and ``waited_ms`` is how long it has been pending.
    ``own`` is True if a client submitted it to this node, which must then keep gossiping it. ``client`` and ``sender``
    identify its queue for fair scheduling.
    """

    action: ActionEnvelope
    source: str
    waited_ms: int
    own: bool
    accepted_at_ms: int
    client: int = 0
    sender: int = 0


@dataclass(eq=False)
class MempoolFile:
    """The file in which a node saves its mempool. Only the process that has locked the data directory may use it."""

    path: Path
    world_id: str
    files: FileSystem = LOCAL_FILES

    def load(self) -> list[SavedAction]:
        """Return the actions in the mempool file, or an empty list if there is no file.

        A file that is unreadable, corrupt, from a newer release or from another world is renamed with a warning, and
        counts as empty. A valid file is kept: the caller deletes it once its actions are restored.
        """
        try:
            content = read_mempool_file(self.path, files=self.files)
            if content is None:
                return []
            world_id, actions = content
            if world_id != self.world_id:
                raise PoolDamaged("contains actions of a different world", field=str(self.path), value=world_id)
        except (AgentWorldError, OSError) as error:
            log.warning("failed to load the saved pending actions from %s: %s", self.path, error)
            self._set_aside("newer" if isinstance(error, NewerFormat) else "damaged")
            return []
        return actions

    def write(self, actions: Iterable[SavedAction]) -> None:
        """Atomically and durably replace the file with these actions. On an OSError, the old file is left in place."""
        document = {
            "format": _FORMAT.format(_FORMAT_VERSION),
            "world": self.world_id,
            # The field names of SavedAction become the keys in the file.
            "actions": [{**vars(saved), "action": encode(saved.action)} for saved in actions],
        }
        body = encode_value(document)
        write_durably(self.files, self.path, digest(body) + body, temporary=self.path.with_suffix(".new"))

    def remove(self) -> None:
        """Delete the mempool file if it exists. If a power failure brings it back, restoring it again is harmless."""
        if self.files.size(self.path) is not None:
            self.files.remove(self.path)
            self.files.sync_dir(self.path.parent)

    def _set_aside(self, reason: str) -> None:
        """Rename an unusable file to a free name that includes ``reason``, so that it can be inspected later."""
        try:
            new_path = unused_path(self.files, self.path, reason)
            self.files.rename(self.path, new_path)
            self.files.sync_dir(self.path.parent)
            log.warning("renamed the unusable mempool file to %s", new_path)
        except OSError as error:
            log.warning("failed to rename the unusable mempool file %s: %s", self.path, error)


def read_mempool_file(path: Path, *, files: FileSystem = LOCAL_FILES) -> tuple[str, list[SavedAction]] | None:
    """Read a mempool file, and return its world id and its actions, or None if the file does not exist.

    Raises PoolDamaged if it is corrupt or not a mempool file, NewerFormat if a newer release wrote it, and OSError if
    it cannot be read.
    """
    if path.name not in files.names(path.parent):
        return None
    size = files.size(path)
    if size is None or size > MAX_FILE_BYTES:
        raise PoolDamaged(f"is not a regular file of at most {MAX_FILE_BYTES} bytes", field=str(path))
    data = files.read(path)
    body = data[_DIGEST_BYTES:]
    if digest(body) != data[:_DIGEST_BYTES]:
        raise PoolDamaged("does not match its checksum", field=str(path))
    try:
        document: Any = decode_value(body, limit=MAX_FILE_BYTES)
        if document["format"] != _FORMAT.format(_FORMAT_VERSION):
            name, _, number = str(document["format"]).rpartition("-")
            if f"{name}-{{}}" == _FORMAT and number.isdecimal():
                raise NewerFormat("the mempool file", number, known=_FORMAT_VERSION, field=str(path))
            raise PoolDamaged("has an unknown format", field=str(path), value=document["format"])
        return str(document["world"]), [_parse_saved_action(item) for item in document["actions"]]
    except NewerFormat, PoolDamaged:
        raise
    except (AgentWorldError, KeyError, TypeError, ValueError) as error:
        raise PoolDamaged(f"is not a valid mempool file: {error}", field=str(path)) from error


def _parse_saved_action(item: Mapping[str, Any]) -> SavedAction:
    """Validate one entry of the mempool file and return it as a SavedAction."""
    action = decode(ActionEnvelope, item["action"])
    source, waited_ms, own, accepted_at_ms = (item[name] for name in ("source", "waited_ms", "own", "accepted_at_ms"))
    if type(source) is not str or type(own) is not bool:
        raise ValueError("source must be a string, and own must be a boolean")
    # The bound is lower than the encoding allows, so that the value can be saved again after more time has passed.
    if type(waited_ms) is not int or not 0 <= waited_ms < 2**63:
        raise ValueError(f"waited_ms must be a duration in milliseconds, not {waited_ms!r}")
    if type(accepted_at_ms) is not int or not -(2**63) <= accepted_at_ms < 2**63:
        raise ValueError(f"accepted_at_ms must be a timestamp in milliseconds, not {accepted_at_ms!r}")
    # The oldest stored files lack these two fields.
    client, sender = item.get("client", 0), item.get("sender", 0)
    if not all(type(number) is int and 0 <= number < 2**64 for number in (client, sender)):
        raise ValueError(f"client and sender must be unsigned integers, not {client!r} and {sender!r}")
    return SavedAction(
        action=action,
        source=source,
        waited_ms=waited_ms,
        own=own,
        accepted_at_ms=accepted_at_ms,
        client=client,
        sender=sender,
    )
