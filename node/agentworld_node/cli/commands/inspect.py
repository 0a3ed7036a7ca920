"""The ``agentworld inspect`` commands, which show one item of a world together with the checks that prove it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Annotated, Any

import typer
from rich.markup import escape

from agentworld_client.audit.inspector import Inspector
from agentworld_core.codec import decode_value
from agentworld_core.errors import NotFound
from agentworld_core.ids import check_id
from agentworld_node.cli.app import Answer, command, command_group
from agentworld_node.cli.formats import print_line
from agentworld_node.cli.json_values import HEX, render
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, SourceOption
from agentworld_node.cli.output import console, print_pairs, print_rows, value_text
from agentworld_node.cli.suggestions import format_command
from agentworld_node.cli.world_sources import open_source

inspect_app = command_group(
    "inspect",
    "Look at one thing of a world: a block, a value, a receipt, a snapshot, a segment; each with what proves it.",
)

_BLOCK = (
    "block_hash", "world_id", "height", "prev_block_hash", "timestamp_ms", "tick", "term", "attempt", "proposer_id",
    "key_id", "directory_epoch", "action_root", "event_root", "receipts_root", "prev_state_root", "state_root",
    "journal_ref", "snapshot_ref",
)  # fmt: skip
_ACTION = ("actor_id", "action_kind", "nonce", "timestamp_ms")

Height = Annotated[int | None, typer.Option("--height", min=0, help="The state after this height; default: the head.")]


@command(inspect_app)
async def block(
    block_id: Annotated[str, typer.Argument(metavar="ID", help="A height or a block hash.")],
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show a block with its actions and certificate."""
    async with _inspector(source or gateway, genesis_hash) as inspector:
        found = await inspector.block(block_id)

    def for_people() -> None:
        print_pairs(f"Block {found['height']}", [(name.replace("_", " "), found[name]) for name in _BLOCK])
        segment = ("content_hash", "from_event_id", "to_event_id", "size_bytes")
        print_rows(["Segment", "First event", "Last event", "Bytes"], _rows(found["segments"], *segment))
        action = ("action_id", "actor_id", "action_kind", "nonce")
        print_rows(["Action", "Actor", "Kind", "Nonce"], _rows(found["actions"], *action))
        votes = found["certificate"]["votes"]
        print_rows(["Voted for it", "Key id"], _rows(votes, "validator_id", "key_id"))

    return _proved(found, for_people)


@command(inspect_app)
async def state(
    key: Annotated[str, typer.Argument(metavar="ID", help="A state key, for instance meta or mail/ada/….")],
    genesis_hash: GenesisHash = None,
    height: Height = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show the value of a state key."""
    return await _value(source or gateway, genesis_hash, key, height)


@command(inspect_app)
async def rows(
    module: Annotated[str, typer.Argument(metavar="MODULE", help="Default: the tables of all modules.")] = "",
    table: Annotated[str, typer.Argument(metavar="TABLE", help="Default: all tables, each with its size.")] = "",
    begins: Annotated[str, typer.Option("--begins", help="Only rows whose keys begin so.")] = "",
    after: Annotated[str, typer.Option("--after", help="Only rows behind this key.")] = "",
    limit: Annotated[int, typer.Option("--limit", min=1, max=10_000, help="How many at most.")] = 50,
    genesis_hash: GenesisHash = None,
    height: Height = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """List the tables of modules, or the rows of one table in key order.

    For the latest state, a node cannot prove a listing. It can prove a single row: `inspect state
    row/MODULE/TABLE/KEY`.
    """
    if module:
        check_id(module, field="module")
    async with _inspector(source or gateway, genesis_hash) as inspector:
        sizes = await inspector.entries(f"rows/{module}/{table}" if module else "rows/", height=height)
        counts = {tuple(key.split("/", 2)[1:]): value["count"] for key, value in sizes["entries"].items()}
        if not table:
            tables = [{"module": one, "table": name, "rows": count} for (one, name), count in counts.items()]
            return _proved(
                {"height": sizes["height"], "tables": tables, "proof": sizes["proof"]},
                lambda: print_rows(
                    ["Module", "Table", "Rows"], _rows(tables, "module", "table", "rows"), empty="no rows"
                ),
            )
        start = f"row/{module}/{table}/"
        found = await inspector.entries(start + begins, after=after and start + after, most=limit + 1, height=height)
    listed = {key.removeprefix(start): value for key, value in [*found["entries"].items()][:limit]}
    going_on = [*listed][-1] if len(found["entries"]) > limit else None
    count = counts.get((module, table), 0)

    def for_people() -> None:
        shown = [(key, value_text(value)) for key, value in listed.items()]
        print_rows([f"{module}/{table}", f"{len(listed)} of {count} rows"], shown)
        if going_on is not None:
            words = ("--begins", begins) if begins else ()
            next_page = format_command("inspect", "rows", module, table, *words, "--after", going_on, gateway=gateway)
            print_line(f"next: {next_page}")

    answer = {"height": found["height"], "count": count, "rows": listed, "next": going_on, "proof": found["proof"]}
    return _proved(answer, for_people)


@command(inspect_app, "object")
async def object_(
    object_id: Annotated[str, typer.Argument(metavar="ID", help="The object's id.")],
    genesis_hash: GenesisHash = None,
    height: Height = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show an object: its owner, version and data."""
    key = f"object/{check_id(object_id, field='id')}"
    with _named(f"object {object_id}"):
        return await _value(source or gateway, genesis_hash, key, height)


@command(inspect_app)
async def agent(
    agent_id: Annotated[str, typer.Argument(metavar="ID", help="The agent's id.")],
    genesis_hash: GenesisHash = None,
    height: Height = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show an agent: its key, position and mailbox counters."""
    key = f"agent/{check_id(agent_id, field='id')}"
    with _named(f"agent {agent_id}"):
        return await _value(source or gateway, genesis_hash, key, height)


@command(inspect_app)
async def receipt(
    action_id: Annotated[str, typer.Argument(metavar="ID", help="The action's id.")],
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show the receipt of an action, which records its result."""
    async with _inspector(source or gateway, genesis_hash) as inspector:
        found = await inspector.receipt(action_id)
    facts = {name: value for name, value in found.items() if name not in ("action", "proof")}
    action = {name: value for name, value in (found.get("action") or {}).items() if name in _ACTION}
    pairs = [(name.replace("_", " "), value) for name, value in (*facts.items(), *action.items())]
    return _proved(found, lambda: print_pairs("Receipt", pairs))


@command(inspect_app)
async def snapshot(
    snapshot_id: Annotated[str, typer.Argument(metavar="ID", help="A height or the content id of a manifest.")],
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show a snapshot and its chunks."""
    async with _inspector(source or gateway, genesis_hash) as inspector:
        found = await inspector.snapshot(snapshot_id)

    def for_people() -> None:
        names = ("snapshot_ref", "world_id", "epoch", "state_root", "size_bytes")
        print_pairs(f"Snapshot {found['epoch']}", [(name.replace("_", " "), found[name]) for name in names])
        chunks = [
            (item["content_hash"], bytes.fromhex(item["first_key"]).decode(errors="replace"), item["size_bytes"])
            for item in found["chunks"]
        ]
        print_rows(["Chunk", "First key", "Bytes"], chunks)

    return _proved(found, for_people)


@command(inspect_app)
async def segment(
    segment_id: Annotated[str, typer.Argument(metavar="ID", help="The content id of a journal segment.")],
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show the events of a journal segment."""
    async with _inspector(source or gateway, genesis_hash) as inspector:
        found = await inspector.segment(segment_id)

    def for_people() -> None:
        print_pairs("Segment", [(name, found[name]) for name in ("segment", "height", "size_bytes")])
        rows = [
            (item["event_id"], item["kind"], item["caused_by"] or None, value_text(item["payload"]))
            for item in found["events"]
        ]
        print_rows(["Event", "Kind", "Caused by", "Payload"], rows)

    return _proved(found, for_people)


@asynccontextmanager
async def _inspector(place: str, genesis_hash: str | None) -> AsyncIterator[Inspector]:
    async with open_source(place) as source:
        yield await Inspector.open(source, trusted_genesis=genesis_hash)


def _rows(items: list[dict[str, Any]], *names: str) -> list[list[object]]:
    """Return one table row for each of ``items``, with the values of the fields ``names``."""
    return [[item[name] for name in names] for item in items]


async def _value(place: str, genesis_hash: str | None, key: str, height: int | None) -> Answer:
    """Fetch and verify the value of a state key, and return it as the command's result."""
    async with _inspector(place, genesis_hash) as inspector:
        found = await inspector.state(key, height=height)
    value = render(decode_value(bytes.fromhex(found["value_cbor"])))
    pairs = list(value.items()) if isinstance(value, dict) else [("value", value)]
    pairs += [("height", found["height"]), ("state root", found["state_root"])]
    shown = [(str(name), _whole_text(item)) for name, item in pairs]
    return _proved(found, lambda: print_pairs(escape(found["key"]), shown))


@contextmanager
def _named(what: str) -> Iterator[None]:
    """Add ``label``, such as "agent ada", to the message of a NotFound error for a state key."""
    try:
        yield
    except NotFound as error:
        if error.field == "key":
            error.message = f"there is no {what}: {error.message}"
        raise


def _whole_text(value: Any) -> str:
    """Format a value without truncation, as JSON or, for a byte string, as plain hex digits."""
    return str(value[HEX]) if isinstance(value, dict) and value.keys() == {HEX} else value_text(value, limit=None)


def _proved(found: dict[str, Any], show: Callable[[], None]) -> Answer:
    """Return a result that calls ``show`` and then lists the checks that prove ``document``."""

    def for_people() -> None:
        show()
        for sentence in found["proof"]:
            console.print(f"[green]checked[/] {escape(sentence)}")
        if not found["proof"]:
            console.print("[yellow]not proved[/] this is only what the node says")

    return Answer(found, for_people)
