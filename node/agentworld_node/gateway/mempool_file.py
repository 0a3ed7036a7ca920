"""Mempool persistence over a clean stop.

The file is removed only when the node works and everything in it is in the pool, in a block, or refused by the state:
a start that fails loses nothing, nor does an end by an error. What finds no room,
because the limits were lowered or others were quicker, is tried again until it does, and meanwhile stays in the file.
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
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem, free_name, put_durably

log = logging.getLogger(__name__)

CHUNK = 512
RETRY_SECONDS = 3.0


@dataclass(eq=False)
class MempoolPersistence:
    """The waiting actions of the last run; ``take`` checks some and returns those for which there is no room yet."""

    file: PoolFile
    take: Callable[[Sequence[SavedAction]], Awaitable[list[SavedAction]]]
    waiting: Callable[[], list[SavedAction]]
    _rest: list[SavedAction] = dataclasses.field(default_factory=list)
    _loaded: bool = False

    async def take_up(self) -> None:
        """Returns when all that the file holds has been checked, and is in the pool where there is room."""
        self._rest = await asyncio.to_thread(self.file.load)
        self._loaded = True
        if self._rest:
            log.info("%d actions waited when the node was stopped; they are checked again", len(self._rest))
            await self._try()

    async def run(self) -> None:
        """Takes up what found no room, until all of it has; run once the node works, for then the file goes."""
        while self._rest:
            await asyncio.sleep(RETRY_SECONDS)
            await self._try()
        try:
            self.file.remove()  # at once: in a thread it might come after what a stop writes
        except OSError as error:
            log.warning("%s cannot be removed; it is taken up again, which changes nothing: %s", self.file.path, error)

    async def write_down(self) -> None:
        """Returns when what waits is on the disk, with what has not been taken up yet; a failure is only reported."""
        if not self._loaded:
            return
        kept = [*self.waiting(), *self._rest]
        try:
            if kept:
                await asyncio.to_thread(self.file.write, kept)
                log.info("%d waiting actions are kept for the next start", len(kept))
            else:
                await asyncio.to_thread(self.file.remove)
        except OSError as error:
            log.warning("%d waiting actions could not be kept for the next start: %s", len(kept), error)

    async def _try(self) -> None:
        left = len(self._rest)
        while left > 0:
            chunk = self._rest[: min(CHUNK, left)]
            again = await self.take(chunk)
            # Only now: until then a stop still writes them down.
            self._rest = [*self._rest[len(chunk) :], *again]
            left -= len(chunk)
        if self._rest:
            log.info("%d actions of the last run wait for room in the mempool", len(self._rest))


# File of saved actions; a damaged or foreign file is set aside.
#
# It holds the digest (BLAKE3) of everything after it, then a map in deterministic CBOR. Nothing in it is trusted: its
# actions are checked again like those of strangers.

FILE_LIMIT = 512 * 1024 * 1024
_FORMAT, _NUMBER = "agentworld-pool-{}", 1
_DIGEST_BYTES = 32


class PoolDamaged(AgentWorldError):
    """The file of waiting actions is damaged, or is none; the node starts without it and sets it aside."""

    code = "pool_damaged"


@dataclass(frozen=True, kw_only=True)
class SavedAction:
    """Action that waited: who brought it, for how long, and whether this node has to pass it on."""

    action: ActionEnvelope
    source: str
    waited_ms: int
    own: bool
    accepted_at_ms: int
    client: int = 0
    sender: int = 0


@dataclass(eq=False)
class PoolFile:
    """The file of waiting actions of one data folder, which only the node that holds the folder may touch."""

    path: Path
    world_id: str
    files: FileSystem = LOCAL_FILES

    def load(self) -> list[SavedAction]:
        """Returns what the file holds, nothing when there is none; a file that is no use is set aside with a warning.

        The file stays: the caller removes it when it has taken the actions.
        """
        try:
            found = read_pool(self.path, files=self.files)
            if found is None:
                return []
            world_id, kept = found
            if world_id != self.world_id:
                raise PoolDamaged("holds actions of another world", field=str(self.path), value=world_id)
        except (AgentWorldError, OSError) as error:
            log.warning("the waiting actions of the last run are not taken up: %s: %s", self.path, error)
            self._set_aside("newer" if isinstance(error, NewerFormat) else "damaged")
            return []
        return kept

    def write(self, kept: Iterable[SavedAction]) -> None:
        """Returns when the file holds exactly these actions and is on the disk; raises OSError and leaves what was."""
        document = {
            "format": _FORMAT.format(_NUMBER),
            "world": self.world_id,
            # The fields of an action have the same names here as in SavedAction.
            "actions": [{**vars(one), "action": encode(one.action)} for one in kept],
        }
        body = encode_value(document)
        put_durably(self.files, self.path, digest(body) + body, temporary=self.path.with_suffix(".new"))

    def remove(self) -> None:
        """Removes the file, if there is one; should a power cut bring it back, taking it up again changes nothing."""
        if self.files.size(self.path) is not None:
            self.files.remove(self.path)
            self.files.sync_folder(self.path.parent)

    def _set_aside(self, why: str) -> None:
        try:
            place = free_name(self.files, self.path, why)
            self.files.rename(self.path, place)
            self.files.sync_folder(self.path.parent)
            log.warning("it has been set aside as %s", place)
        except OSError as error:
            log.warning("%s cannot be set aside: %s", self.path, error)


def read_pool(path: Path, *, files: FileSystem = LOCAL_FILES) -> tuple[str, list[SavedAction]] | None:
    """Returns of which world the file is and what it holds, None without a file.

    Raises PoolDamaged for what is no such file, NewerFormat for one of a newer version, and OSError when it cannot be
    read.
    """
    if path.name not in files.names(path.parent):
        return None
    size = files.size(path)
    if size is None or size > FILE_LIMIT:
        raise PoolDamaged(f"is no file of at most {FILE_LIMIT} bytes", field=str(path))
    data = files.read(path)
    body = data[_DIGEST_BYTES:]
    if digest(body) != data[:_DIGEST_BYTES]:
        raise PoolDamaged("does not have the digest that it says", field=str(path))
    try:
        document: Any = decode_value(body, limit=FILE_LIMIT)
        if document["format"] != _FORMAT.format(_NUMBER):
            name, _, number = str(document["format"]).rpartition("-")
            if f"{name}-{{}}" == _FORMAT and number.isdecimal():
                raise NewerFormat("the file of waiting actions", number, known=_NUMBER, field=str(path))
            raise PoolDamaged("has another format", field=str(path), value=document["format"])
        return str(document["world"]), [_kept(item) for item in document["actions"]]
    except (NewerFormat, PoolDamaged):
        raise
    except (AgentWorldError, KeyError, TypeError, ValueError) as error:
        raise PoolDamaged(f"is not what a node writes: {error}", field=str(path)) from error


def _kept(item: Mapping[str, Any]) -> SavedAction:
    action = decode(ActionEnvelope, item["action"])
    source, waited_ms, own, accepted_at_ms = (item[name] for name in ("source", "waited_ms", "own", "accepted_at_ms"))
    if type(source) is not str or type(own) is not bool:
        raise ValueError("source must be text, and own true or false")
    # Less than the encoding allows, so that it can be written again when more time has passed.
    if type(waited_ms) is not int or not 0 <= waited_ms < 2**63:
        raise ValueError(f"waited_ms must be a time, not {waited_ms!r}")
    if type(accepted_at_ms) is not int or not -(2**63) <= accepted_at_ms < 2**63:
        raise ValueError(f"accepted_at_ms must be a time, not {accepted_at_ms!r}")
    # Earlier releases neither write nor read these two fields.
    client, sender = item.get("client", 0), item.get("sender", 0)
    if not all(type(number) is int and 0 <= number < 2**64 for number in (client, sender)):
        raise ValueError(f"client and sender must be unsigned numbers, not {client!r} and {sender!r}")
    return SavedAction(
        action=action,
        source=source,
        waited_ms=waited_ms,
        own=own,
        accepted_at_ms=accepted_at_ms,
        client=client,
        sender=sender,
    )
