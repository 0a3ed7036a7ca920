"""The ``agentworld dead-letters`` commands, which list, replay and delete alerts that could not be delivered."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from typing import Annotated, Any

import typer

from agentworld_client.gateway import GatewayClient
from agentworld_client.status import NodeStatus
from agentworld_core.alerts.commands import DROP, REPLAY
from agentworld_core.errors import InvalidField, NotFound
from agentworld_node.cli.alert_requests import send_alerts_command, validator_urls
from agentworld_node.cli.app import Answer, command, command_group
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, Node, NodeKey
from agentworld_node.cli.output import console, errors, moment, print_pairs, print_rows

PAGE = 256
MOST_LETTERS = 1024
"""The maximum number of dead letters that one signed command can name."""
Numbers = Annotated[list[int], typer.Argument(help="Numbers of letters, from `dead-letters list`.", metavar="NUMBER")]
letters_app = command_group("dead-letters", "Alerts that no sink took: see them, send them again, drop them.")


@command(letters_app, "list")
async def list_letters(
    count: Annotated[int, typer.Option("--count", "-n", min=1, help="At most this many of each node.")] = 64,
    after: Annotated[int, typer.Option("--after", min=0, help="Begin behind the letter of this number.")] = 0,
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """List the dead letters (alerts that could not be delivered), oldest first."""
    found = []
    for url in await validator_urls(node, gateway):
        async with GatewayClient(url) as client:
            said = NodeStatus.from_json(await client.status())
            letters = [letter async for letter in _letters(client, after, count + 1)]
            found += [{"node_id": said.node_id, **letter} for letter in letters[:count]]
            if len(letters) > count:
                shown = f"{count} of {said.alerts.dead} dead letters of {said.node_id}"
                errors.print(f"[yellow]note[/] these are {shown}; `--after {letters[-2]['number']}` shows the next")
    columns = ["Validator", "Number", "Since", "Code", "About", "Sink", "Attempts", "Last answer"]
    rows = [
        [
            *(letter["node_id"], letter["number"], moment(letter["died_ms"])),
            *(letter["alert"]["code"], letter["alert"]["node_id"], letter["sink"]),
            *(letter["attempts"], letter["error"] or "there was no room to wait"),
        ]
        for letter in found
    ]
    return Answer(found, lambda: print_rows(columns, rows, empty="there are no dead letters"))


@command(letters_app, "show")
async def show_letter(
    number: Annotated[int, typer.Argument(help="Number of a letter, from `dead-letters list`.", min=1)],
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show one dead letter and the alert that it contains."""
    async with GatewayClient(await _one(node, gateway)) as client:
        found = await client.dead_letters(number - 1, limit=1)
    if not found or found[0]["number"] != number:
        raise NotFound(
            "there is no such dead letter", field="NUMBER", value=number, remedy="it may have been delivered"
        )
    facts = {
        name.removesuffix("_ms"): moment(value) if name.endswith("_ms") else value
        for name, value in {**found[0]["alert"], **found[0]}.items()
        if name != "alert"
    }
    return Answer(found[0], lambda: print_pairs(f"Dead letter {number}", facts.items()))


@command(letters_app, "replay")
async def replay_letters(
    numbers: Numbers = [],  # noqa: B006 - typer requires a list as the default
    key: NodeKey = None,
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Send dead letters again, with a fresh retry budget.

    Without numbers, each validator resends as many dead letters as fit into one replay run.
    """
    urls = [await _one(node, gateway)] if numbers else await validator_urls(node, gateway)
    count = sum(
        [(await send_alerts_command(url, key, action=REPLAY, letters=tuple(numbers)))["letters"] for url in urls]
    )
    return Answer({"replayed": count}, lambda: console.print(f"{count} dead letters are sent again"))


@command(letters_app, "drop")
async def drop_letters(
    numbers: Numbers = [],  # noqa: B006
    everything: Annotated[bool, typer.Option("--all", help="Drop all dead letters of the node.")] = False,
    sink: Annotated[
        str | None, typer.Option("--sink", help="Drop all that were for this sink.", metavar="NAME")
    ] = None,
    key: NodeKey = None,
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Permanently delete dead letters, selected by number, by --sink or with --all."""
    if [bool(numbers), everything, sink is not None].count(True) != 1:
        remedy = "give their numbers, --sink or --all"
        raise InvalidField("name letters, a sink, or all of them", field="NUMBER", remedy=remedy)
    url = await _one(node, gateway)
    if sink is not None:
        async with GatewayClient(url) as client:
            numbers = [letter["number"] async for letter in _letters(client) if letter["sink"] == sink]
    parts = [tuple(numbers[start : start + MOST_LETTERS]) for start in range(0, len(numbers), MOST_LETTERS)]
    # A command without numbers deletes all dead letters of the node.
    orders = [()] if everything else parts
    count = sum([(await send_alerts_command(url, key, action=DROP, letters=part))["letters"] for part in orders])
    return Answer({"dropped": count}, lambda: console.print(f"{count} dead letters are deleted"))


async def _letters(client: GatewayClient, after: int = 0, count: int = sys.maxsize) -> AsyncIterator[dict[str, Any]]:
    """Yield up to ``count`` dead letters of a node whose numbers are greater than ``after``."""
    while count > 0 and (found := await client.dead_letters(after, limit=min(count, PAGE))):
        for letter in found:
            yield letter
        after, count = found[-1]["number"], count - len(found)


async def _one(node: str | None, gateway: str) -> str:
    """Return the URL of the one validator that the command applies to.

    Each validator numbers its dead letters independently, so this raises InvalidField if there are several candidates.
    """
    found = await validator_urls(node, gateway, silent=True)
    if len(found) != 1:
        raise InvalidField("is required: each validator numbers its own letters", field="--node")
    return found[0]
