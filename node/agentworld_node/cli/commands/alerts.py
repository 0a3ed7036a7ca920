"""Commands ``alerts`` and ``dead-letters``: what was raised, whether it arrived, and what to do with what did not."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client import keys as key_files
from agentworld_client.gateway import GatewayClient
from agentworld_client.status import NodeStatus
from agentworld_client.util.clock import unix_ms
from agentworld_core.alerts.commands import DROP, REPLAY, TEST, VALID_MS, AlertsCommand
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import Directory
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_node.cli.app import DEFAULT_GATEWAY, FAILED, Answer, Gateway, Node, command, command_group
from agentworld_node.cli.local_worlds import local_worlds, node_url, world_behind
from agentworld_node.cli.output import console, errors, moment, print_pairs, print_rows
from agentworld_node.keyring import KeyFolder
from agentworld_node.supervisor.status import ANSWERING

PAGE = 256
MOST_LETTERS = 1024
"""So many letters one order can name."""
POD_KEYS = Path("/etc/agentworld/keys")
"""Where the pod of a validator has its keys."""

Key = Annotated[
    Path | None,
    typer.Option(
        "--key", "-k", help="A signing key of the node; not needed on its own machine, nor in its pod.", metavar="FILE"
    ),
]
Numbers = Annotated[list[int], typer.Argument(help="Numbers of letters, from `dead-letters list`.", metavar="NUMBER")]

alerts_app = command_group("alerts", "See whether alerts arrive, and test where they go.")
letters_app = command_group("dead-letters", "Alerts that no sink took: see them, send them again, drop them.")


@command(alerts_app, "list")
async def list_alerts(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show what is not over, and how many alerts were delivered, wait or are dead; each counts once a sink."""
    found = await asyncio.gather(*map(_status, await _validators(node, gateway)))
    document = [{"node_id": said.node_id, **said.to_json()["alerts"]} for said in found]

    def for_people() -> None:
        names = ("accepted", "delivered", "pending", "dead", "dropped")
        rows = [[item["node_id"], *(item[name] for name in names)] for item in document]
        print_rows(["Validator", *map(str.capitalize, names)], rows)
        raised = sorted((last.raised_ms, last.node_id, last.code) for said in found for last in said.alerts.last)
        if raised:
            print_rows(["Raised", "About", "Code"], [[moment(when), *rest] for when, *rest in raised])
        for said in found:
            for sink in said.alerts.sinks:
                if sink.error:
                    console.print(f"{said.node_id} cannot reach {sink.name}: {sink.error}", markup=False)

    return Answer(document, for_people)


@command(alerts_app, "test")
async def try_sinks(key: Key = None, node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Send a test through every sink, and show what each of them answered."""
    url, *_ = await _validators(node, gateway)
    answers = (await _order(url, key, action=TEST))["sinks"]
    rows = [[item["name"], item["error"] or "took it"] for item in answers]
    failed = any(item["error"] for item in answers)
    return Answer(answers, lambda: print_rows(["Sink", "Answer"], rows), FAILED if failed else 0)


@command(letters_app, "list")
async def list_letters(
    count: Annotated[int, typer.Option("--count", "-n", min=1, help="At most this many of each node.")] = 64,
    after: Annotated[int, typer.Option("--after", min=0, help="Begin behind the letter of this number.")] = 0,
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """List the dead letters, the oldest first."""
    found = []
    for url in await _validators(node, gateway):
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
    """Show one dead letter with its alert."""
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
    numbers: Numbers = [],  # noqa: B006 - typer takes nothing else for none
    key: Key = None,
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Send dead letters again, with all their attempts: those of the numbers, or else as many as a run takes."""
    urls = [await _one(node, gateway)] if numbers else await _validators(node, gateway)
    count = sum([(await _order(url, key, action=REPLAY, letters=tuple(numbers)))["letters"] for url in urls])
    return Answer({"replayed": count}, lambda: console.print(f"{count} dead letters are sent again"))


@command(letters_app, "drop")
async def drop_letters(
    numbers: Numbers = [],  # noqa: B006
    everything: Annotated[bool, typer.Option("--all", help="Drop all dead letters of the node.")] = False,
    sink: Annotated[
        str | None, typer.Option("--sink", help="Drop all that were for this sink.", metavar="NAME")
    ] = None,
    key: Key = None,
    node: Node = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Delete dead letters for good."""
    if [bool(numbers), everything, sink is not None].count(True) != 1:
        remedy = "give their numbers, --sink or --all"
        raise InvalidField("name letters, a sink, or all of them", field="NUMBER", remedy=remedy)
    url = await _one(node, gateway)
    if sink is not None:
        async with GatewayClient(url) as client:
            numbers = [letter["number"] async for letter in _letters(client) if letter["sink"] == sink]
    parts = [tuple(numbers[start : start + MOST_LETTERS]) for start in range(0, len(numbers), MOST_LETTERS)]
    # An order without numbers is about all letters.
    orders = [()] if everything else parts
    count = sum([(await _order(url, key, action=DROP, letters=part))["letters"] for part in orders])
    return Answer({"dropped": count}, lambda: console.print(f"{count} dead letters are deleted"))


async def _letters(client: GatewayClient, after: int = 0, count: int = sys.maxsize) -> AsyncIterator[dict[str, Any]]:
    """Yields so many dead letters of a node, behind one."""
    while count > 0 and (found := await client.dead_letters(after, limit=min(count, PAGE))):
        for letter in found:
            yield letter
        after, count = found[-1]["number"], count - len(found)


async def _validators(node: str | None, gateway: str, *, silent: bool = False) -> list[str]:
    """Returns the addresses of the named node, or of the validators of a world that runs here, or else the gateway.

    Those that do not answer are left out unless ``silent`` ones count too.
    """
    if node is not None:
        return [await node_url(node)]
    world = await world_behind(gateway)
    nodes = [item for item in (() if world is None else world.nodes) if item.kind == "validator" and item.url]
    return [item.url for item in nodes if silent or item.phase in ANSWERING] or [gateway]


async def _one(node: str | None, gateway: str) -> str:
    """Returns the address of the one node whose letters are meant, since each numbers its own."""
    found = await _validators(node, gateway, silent=True)
    if len(found) != 1:
        raise InvalidField("is required: each validator numbers its own letters", field="--node")
    return found[0]


async def _status(url: str) -> NodeStatus:
    async with GatewayClient(url) as client:
        said = NodeStatus.from_json(await client.status())
        if "validator" not in said.roles:
            names = ", ".join(member.member_id for member in (await client.directory()).members)
            remedy = f"ask a validator: {names}"
            raise NotFound("only validators raise alerts", field="gateway", value=said.node_id, remedy=remedy)
        return said


async def _order(url: str, key: Path | None, *, action: int, letters: tuple[int, ...] = ()) -> dict[str, Any]:
    """Has a node do something with its alerts, by a command that is signed with its own key."""
    said = await _status(url)
    async with GatewayClient(url) as client:
        signer = _signer(said.node_id, await client.directory(), key)
        order = AlertsCommand(
            world_id=said.world_id,
            node_id=said.node_id,
            action=action,
            letters=letters,
            term=0,
            last_ms=0,
            prefer_capacity_evicted=False,
            expires_at_ms=unix_ms() + VALID_MS,
            key_id=signer.key_id,
            signature=b"",
        )
        return await client.command_alerts(sign(order, signer))


def _signer(node_id: str, directory: Directory, key: Path | None) -> Ed25519Signer:
    if key is not None:
        return key_files.load(key)
    member = find_member(directory, node_id)
    folders = [world.folder / "nodes" / node_id / "keys" for world in local_worlds()]
    for folder in (*folders, POD_KEYS):
        signer = KeyFolder(folder).choose(member.keys) if member is not None and folder.is_dir() else None
        if signer is not None:
            return signer
    remedy = f"run this in the pod of {node_id}, or give --key with one of its signing keys"
    raise InvalidField("is required: the keys of the node are not on this machine", field="--key", remedy=remedy)
