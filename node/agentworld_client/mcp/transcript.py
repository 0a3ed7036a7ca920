"""Transcripts of a model's tool calls: JSON Lines files whose hashes are anchored in the ledger.

The texts are long and may be private, and every node would store them forever, so they stay outside the ledger.
Instead, the agent periodically "seals" its transcript: it writes the line count and the hash of those lines into an
object that it owns. The first line of the file names that object. The command line calls transcripts "records".

The first line names the world by its key scope. It also has the hash of the genesis, unless the server has the role
Player and therefore cannot know it.

A line is written at each of these moments:

- The server starts: ``model``, ``instructions``, and ``tool_selection`` if the tools were selected.
- The model gets its tools: ``tools``.
- The model calls a tool: ``tool``, ``arguments``, ``answer``, and the committed ``action`` or the kind of ``failure``.
  Calls that exceed the rate limit are not recorded.
- An action that was queued during a pause completes: ``queued``, with the outcome.
- The program adds a note: ``note``.
"""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from blake3 import blake3

from agentworld_client.agent import ConnectedAgent
from agentworld_client.audit.history import chain_at
from agentworld_client.errors import ActionNotTaken
from agentworld_client.formats.json_format import document
from agentworld_client.gateway import GatewayClient
from agentworld_client.identity.player_requests import key_scope_of
from agentworld_client.mcp.in_process import is_in_process
from agentworld_client.mcp.transcript_file import TranscriptFile
from agentworld_client.player import PlayerWorld, identify_world
from agentworld_client.source import WorldSource
from agentworld_client.visibility import SEAL_TABLE
from agentworld_core.codec import Value, decode_value
from agentworld_core.errors import HashMismatch, InvalidField, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import Genesis
from agentworld_core.world.actions import OBJECT_CREATE, OBJECT_UPDATE, SEAL_PREFIX
from agentworld_util.files import sync_file
from agentworld_util.own_files import list_own

StateReader = Callable[[str], Awaitable[Value]]
"""A function that returns the value of a state key, or None if the key does not exist."""

PAUSED = "paused"
"""The ``failure`` of a call that met a pause. If its action was queued, a later line has the outcome."""


def is_seal_id(object_id: object) -> bool:
    """Return whether an object id is that of a seal: the object in the world that stores a transcript's hash."""
    return isinstance(object_id, str) and object_id.startswith(SEAL_PREFIX)


class Transcript:
    """An append-only file that logs the tool calls of one agent. An existing file is continued.

    ``seal`` writes the file's hash to the ledger, which makes later changes detectable. Call ``begin`` or ``resume``
    before writing, and ``close`` at the end.
    """

    def __init__(self, path: Path, me: ConnectedAgent):
        self.path, self._agent = path, me
        self._is_in_process = is_in_process(me.client)
        self._file = TranscriptFile(path, is_in_process=self._is_in_process)
        self._hash = blake3()
        self._lines = 0
        self._sealed_lines = 0
        self._seal_id = ""
        self._seal_lock = asyncio.Lock()  # two concurrent seals would both try to create the object
        self._write_lock = threading.Lock()  # a program may add notes from the thread that calls its model

    def claim(self) -> None:
        """Become the file's only writer. Raises InvalidField if another program has locked it."""
        self._file.claim()

    async def begin(self, **facts: Any) -> None:
        """Start a run: write a header line with ``facts``, and then record the file's hash in the ledger.

        Raises HashMismatch if an existing file does not match the hash that was recorded for it earlier.
        """
        await self.resume(**facts)
        await self.seal()

    async def resume(self, **facts: Any) -> None:
        """Start a run without writing to the ledger: lock the file, and append a header line with ``facts``.

        An existing file is first verified against its hash in the ledger, and HashMismatch is raised if it differs.
        Raises InvalidField if another program has locked the file, or if it belongs to another agent.
        """
        self.claim()
        world = _name_world(await identify_world(self._agent.client))
        facts = {"agent": self._agent.id, **world, **facts}
        if self.path.stat().st_size:
            header = _read_header(self.path)
            _check_world(self.path, header, world)
            if header["agent"] != self._agent.id:
                raise InvalidField(
                    "is the transcript of a different agent", field=str(self.path), value=header["agent"]
                )
            self._seal_id = header["object"]
            sealed = _verify_seal(self.path, header, await self._read_own_seal())
            self._sealed_lines = 0 if sealed is None else sealed["lines"]
            self._hash_existing_lines()
        else:
            # The id is derived from the private key, so that no other agent can predict it and create the object first.
            self._seal_id = SEAL_PREFIX + content_id(self._agent.agent.signer.pem() + json.dumps(facts).encode())[:24]
        self.write(object=self._seal_id, **facts)

    def _hash_existing_lines(self) -> None:
        with self._file.opened() as file:
            file.seek(0)
            for line in file:
                if not line.endswith(b"\n"):  # a partial line, left by a killed process
                    file.truncate(file.tell() - len(line))
                    break
                self._hash_line(line)

    async def _read_own_seal(self) -> Any:
        """Return the object that seals this transcript, or None if the agent has not created it yet."""
        if (await self._agent.player.record())["status"] == "unregistered":
            return None
        return (await self._agent.player.rows(SEAL_TABLE, prefix=self._seal_id))["rows"].get(self._seal_id)

    def write(self, **entry: Any) -> None:
        """Append one entry as a line of JSON."""
        line = json.dumps(entry).encode() + b"\n"
        with self._write_lock, self._file.opened() as file:
            file.write(line)
            file.flush()
            self._hash_line(line)

    def _hash_line(self, line: bytes) -> None:
        self._hash.update(line)
        self._lines += 1

    async def seal(self) -> None:
        """Write the hash of all lines so far to the ledger.

        Do nothing if there are no new lines or the agent has left.
        """
        async with self._seal_lock:
            await self._seal()

    async def _seal(self) -> None:
        with self._write_lock:
            lines, digest = self._lines, self._hash.hexdigest()
        if lines > self._sealed_lines:
            data: Value = {"lines": lines, "hash": digest}
            await self._sync()
            try:
                await self._agent.act(
                    OBJECT_UPDATE if self._sealed_lines else OBJECT_CREATE, object_id=self._seal_id, data=data
                )
                self._sealed_lines = lines
            except ActionNotTaken:
                if (await self._agent.player.record())["status"] != "left":  # otherwise, seal when the agent returns
                    raise

    async def _sync(self) -> None:
        if self._is_in_process:  # with threads, the disk would decide the order of the seals, and so the state root
            with self._write_lock, self._file.opened() as file:
                sync_file(file.fileno())
        else:
            with self._file.opened() as file:
                await asyncio.to_thread(sync_file, file.fileno())

    def close(self) -> None:
        """Close the file, which releases its lock. Call ``seal`` first to record its final hash in the ledger."""
        self._file.close()


def find_transcripts(path: Path) -> list[Path]:
    """Return the transcripts in a directory, or the path itself if it has none or is a file."""
    return list_own(path, r"[^.].*\.jsonl") or [path]


def read_entries(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the lines of a transcript without verifying them. Raises HashMismatch if the file is not a transcript."""
    _read_header(path)
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if line.endswith(b"\n") or number == 1:  # a killed or running process can leave a partial last line
                yield _parse_line(line, path, number)


async def state_reader(source: WorldSource) -> StateReader:
    """Return a reader of the newest state. For an archive or a data directory, this rebuilds the state."""
    if isinstance(source, GatewayClient):
        return source.value
    tree = (await chain_at(source, await source.genesis(), None)).tree

    async def read(key: str) -> Value:
        data = tree.get(key.encode())
        return None if data is None else decode_value(data)

    return read


async def check(path: Path, client: WorldSource, *, read_state: StateReader | None = None) -> dict[str, Any]:
    """Verify a transcript file against the hash that the ledger has for it, and return how much of it that covers.

    ``client`` reads the world from a gateway, an archive or a data directory. Raises HashMismatch if a covered line is
    changed or missing, or if an action that it records is not in the block that it names.

    To verify several transcripts, pass one ``state_reader`` as ``read_state``, so that the state is rebuilt only once.
    """
    header = _read_header(path)
    _check_world(path, header, _name_world(await client.genesis()))
    read_state = read_state or await state_reader(client)
    sealed = _verify_seal(path, header, await read_state(f"object/{header['object']}"))
    if sealed is None:
        raise HashMismatch(f"the ledger has no hash for this transcript in object {header['object']}", field=str(path))
    actions = number = 0
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if number <= sealed["lines"] and (claimed := _parse_line(line, path, number).get("action")):
                if claimed not in await _actions_in_block(claimed, header["agent"], client):
                    raise HashMismatch("the recorded action is not in the ledger", field=f"{path}, line {number}")
                actions += 1
    unsealed = number - sealed["lines"]
    return {"agent": header["agent"], "object": header["object"], **sealed, "actions": actions, "unsealed": unsealed}


async def _actions_in_block(claimed: Any, agent: str, client: WorldSource) -> list[dict[str, Any]]:
    """Return an agent's actions, in transcript form, from the block at the height that ``claimed`` names."""
    height = claimed.get("height") if isinstance(claimed, dict) else None
    actions = (await client.block(height)).batch.actions if type(height) is int and height > 0 else ()
    return [
        {
            "id": action.action_id,
            "height": height,
            "kind": action.action_kind,
            "payload": document(decode_value(action.payload_cbor)),
        }
        for action in actions
        if action.actor_id == agent
    ]


def _read_header(path: Path) -> dict[str, Any]:
    """Return the parsed first line of a transcript."""
    with path.open("rb") as file:
        header = _parse_line(file.readline(), path, 1)
    if isinstance(header.get("genesis_hash"), str):  # written by version 0.1.0
        header["key_scope"] = key_scope_of(header["genesis_hash"])
    if not all(isinstance(header.get(name), str) for name in ("agent", "key_scope", "object")):
        raise HashMismatch("is not an `agentworld mcp` transcript, or its first line is missing", field=str(path))
    return header


def _name_world(world: Genesis | PlayerWorld) -> dict[str, str]:
    """Return the fields of a transcript's first line that identify the world."""
    if isinstance(world, PlayerWorld):
        return {"key_scope": world.key_scope}
    world_hash = genesis_hash(world)
    return {"genesis_hash": world_hash, "key_scope": key_scope_of(world_hash)}


def _check_world(path: Path, header: dict[str, Any], world: dict[str, str]) -> None:
    if any(header.get(name, value) != value for name, value in world.items()):
        remedy = "use a separate directory for each world"
        raise WrongWorld("is a transcript from a different world", field=str(path), remedy=remedy)


def _verify_seal(path: Path, header: dict[str, Any], seal_object: Any) -> dict[str, Any] | None:
    """Verify a transcript file against its seal: the line count and hash that are stored in the world's state.

    Returns the seal, or None if none has been stored yet. Raises HashMismatch if the lines differ.
    """
    if seal_object is None:
        return None
    sealed = seal_object["data"] if isinstance(seal_object["data"], dict) else {}
    count = sealed["lines"] if isinstance(sealed.get("lines"), int) else 0
    hasher = blake3()
    with path.open("rb") as file:
        for _, line in zip(range(count), file, strict=False):
            hasher.update(line)
    if not count or (seal_object["owner"], sealed.get("hash")) != (header["agent"], hasher.hexdigest()):
        message = (
            f"the first {count} lines do not match the hash that {seal_object['owner']} sealed in {header['object']}"
        )
        raise HashMismatch(message, field=str(path), remedy="use the original, unmodified file")
    return {"lines": count, "hash": sealed["hash"]}


def _parse_line(line: bytes, path: Path, number: int) -> dict[str, Any]:
    try:
        return dict(json.loads(line))
    except ValueError, TypeError:
        message = "is not a valid line of an `agentworld mcp` transcript"
        remedy = "if this file is an archive, pass it with --source" if number == 1 else None
        raise HashMismatch(message, field=f"{path}, line {number}", remedy=remedy) from None
