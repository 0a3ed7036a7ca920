"""The ``agentworld diff`` command."""

from __future__ import annotations

from typing import Annotated

import typer
from rich.text import Text

from agentworld_cli.app import Answer, app, command
from agentworld_cli.debug.target import replace_time, resolve_target
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, SourceOption
from agentworld_cli.output import console, labeled, value_text
from agentworld_cli.progress import catch_up, progress_bar
from agentworld_cli.sources import open_source
from agentworld_cli.value_changes import describe_change, field_path, format_json
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.audit.state_diff import KeyChange, changes_between
from agentworld_client.query.short_ids import clean_id, is_id_prefix, parse_height
from agentworld_client.source import WorldSource
from agentworld_core.terminal import printable

MAX_LINES_PER_KEY = 20
MAX_VALUE_LENGTH = 120

# The first segments of the keys that hold the kernel's counters, indexes, uploaded code and copies for a rollback.
_INTERNAL_GROUPS = frozenset({
    "agents", "artifact", "artifacts", "beat", "draws", "effect-due", "effects", "meta", "near", "nonce", "previous",
    "proposals", "rows", "rowtotal", "sweep", "was",
})  # fmt: skip
_SIGNS = {"added": ("+", "green"), "removed": ("-", "red"), "changed": ("~", "yellow")}


@command(app)
async def diff(
    first: Annotated[
        str,
        typer.Argument(
            metavar="HEIGHT",
            help="The height or time to compare from, or the ID of an action or a block. 0 is the genesis.",
        ),
    ],
    last: Annotated[str, typer.Argument(metavar="HEIGHT", help="The height, time or ID to compare to, or HEAD.")],
    *,
    everything: Annotated[
        bool,
        typer.Option(
            "--all", help="Also show internal keys such as counters, and shorten nothing. JSON output always has all."
        ),
    ] = False,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show how the state changed between two heights, with the last action and agent that touched each key.

    The source is not trusted: both states are rebuilt from the journals, and their hashes, certificates and state roots
    are verified. If the verification fails, the command names the first invalid height and exits with code 4.

    Times are as for `agentworld events`. A day stands for its beginning in the first place, and for its end in the
    second.

    Examples:
        agentworld diff 0 100
        agentworld diff yesterday yesterday
        agentworld diff 10 20 --source world.tar
    """
    async with open_source(source or gateway, genesis_hash=genesis_hash) as world_source:
        genesis = await check_trusted(world_source, genesis_hash)
        start = await _find_height(world_source, first, is_start=True)
        end = await _find_height(world_source, last, is_start=False)
        with progress_bar("replaying journals") as advance:
            changes = await changes_between(world_source, genesis, start, end, progress=advance)

    def print_text() -> None:
        shown = [item for item in changes.keys if everything or item.group not in _INTERNAL_GROUPS]
        console.print(
            labeled(f"Height {start} to {end}:", "bold", f"state root {changes.from_root} to {changes.to_root}")
        )
        for item in shown:
            _print_change(item, max_lines=None if everything else MAX_LINES_PER_KEY)
        if not changes.keys:
            console.print("nothing changed")
        if hidden := len(changes.keys) - len(shown):
            console.print(f"and {hidden} internal keys, such as counters; use --all to show them", style="dim")

    return Answer(changes.as_dict(), print_text)


async def _find_height(source: WorldSource, text: str, *, is_start: bool) -> int:
    text = await replace_time(source, text, field="HEIGHT", is_start=is_start)
    if text.upper() == "HEAD":
        await catch_up(source, None)
        return 0 if (tip := await source.tip()) is None else tip.height
    if (height := parse_height(text)) is not None:
        await catch_up(source, height)
    elif not is_id_prefix(clean_id(text)):
        raise typer.BadParameter(f"{text!r} is not a height, a time, an ID or HEAD", param_hint="HEIGHT")
    return (await resolve_target(source, text))[1]


def _print_change(item: KeyChange, *, max_lines: int | None) -> None:
    """Print a key with its last cause, and below it a line for each field that differs."""
    last = item.last
    cause = f"by {last.agent} in action {last.action_id}" if last.action_id else "by the block itself"
    count = "" if item.events == 1 else f", the last of {item.events} events"
    details = f"height {last.height} {cause} ({last.kind}{count})"
    console.print(Text.assemble(_SIGNS[item.change], " ", (printable(item.key), "bold"), "  ", (details, "dim")))
    lines = _describe_values(item, limit=None if max_lines is None else MAX_VALUE_LENGTH)
    for line in lines[:max_lines]:
        console.print(Text(f"    {printable(line)}"))
    if max_lines is not None and len(lines) > max_lines:
        console.print(f"    and {len(lines) - max_lines} more fields; use --all to show them", style="dim")


def _describe_values(item: KeyChange, *, limit: int | None) -> list[str]:
    """Describe the fields that differ, or the whole value if the key was added or removed."""
    values = item.decoded
    if item.change == "changed":
        lines = list(describe_change("", values["before"], values["after"], limit=limit))
        return lines or ["only internal data differs; see --output json"]
    (value,) = values.values()
    text = format_json(value)
    if limit is None or len(text) <= limit or not isinstance(value, dict):
        return [value_text(text, limit=limit)]
    return [f"{field_path('', name)}: {value_text(format_json(part), limit=limit)}" for name, part in value.items()]
