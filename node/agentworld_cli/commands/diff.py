"""The ``agentworld diff`` command."""

from __future__ import annotations

from typing import Annotated

import typer
from rich.text import Text

from agentworld.sources import open_source
from agentworld_cli.app import Answer, app, command
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, SourceOption
from agentworld_cli.output import brief_text, console, print_rows
from agentworld_cli.progress import progress_bar
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.audit.state_diff import KeyChange, changes_between


@command(app)
async def diff(
    start: Annotated[
        int, typer.Argument(metavar="HEIGHT", min=0, help="The height to compare from. 0 is the genesis.")
    ],
    end: Annotated[int, typer.Argument(metavar="HEIGHT", min=0, help="The height to compare to.")],
    *,
    everything: Annotated[
        bool, typer.Option("--all", help="Also show counters and used nonces (JSON output always includes them).")
    ] = False,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show how the state changed between two heights, with the last event that touched each key.

    The source is not trusted: both states are rebuilt from the journals, and their hashes, certificates and state roots
    are verified. If the verification fails, the command names the first invalid height and exits with code 4.

    Examples:
        agentworld diff 0 100
        agentworld diff 10 20 --source world.tar
    """
    async with open_source(source or gateway) as world_source:
        genesis = await check_trusted(world_source, genesis_hash)
        with progress_bar("replaying journals") as advance:
            changes = await changes_between(world_source, genesis, start, end, progress=advance)

    def print_text() -> None:
        shown = [item for item in changes.keys if everything or item.group not in ("meta", "near", "nonce", "rows")]
        console.print(f"[bold]Height {start} to {end}[/]: state root {changes.from_root} to {changes.to_root}")
        if shown:
            columns = ["", "Key", "Change", "Events", "Last event", "Height", "Action"]
            print_rows(columns, [_change_row(item) for item in shown])
        elif not changes.keys:
            console.print("nothing changed")
        if hidden := len(changes.keys) - len(shown):
            console.print(f"[dim]and {hidden} keys for counters and used nonces; use --all to show them[/]")

    return Answer(changes.as_dict(), print_text)


def _change_row(item: KeyChange) -> tuple[object, ...]:
    sign = {"added": Text("+", "green"), "removed": Text("-", "red"), "changed": Text("~", "yellow")}[item.change]
    last = item.last
    action = last.action_id or None
    return sign, item.key, _describe_change(item), item.events, last.kind, last.height, action


def _describe_change(item: KeyChange) -> str:
    """Describe a state change: the fields that differ, or the whole value if the key was added or removed."""
    if isinstance(item.before, dict) and isinstance(item.after, dict):
        names = [name for name in item.after if item.before.get(name) != item.after[name]]
        return ", ".join(
            f"{name}: {brief_text(item.before.get(name))} → {brief_text(item.after[name])}" for name in names
        )
    value = item.after if item.before is None else item.before
    if isinstance(value, dict):
        return ", ".join(f"{name}: {brief_text(part)}" for name, part in value.items())
    return brief_text(value)
