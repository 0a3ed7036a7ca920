"""The ``agentworld directory`` commands, which show, verify and restore a world's membership directories.

A membership directory is the signed list of validators and their keys. Its version number is the epoch. Every directory
that these commands show is first verified back to the genesis.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.audit.verifier import VerificationReport, Verifier
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.json_format import document
from agentworld_core.codec import decode, schema_number
from agentworld_core.errors import NotFound, TimedOut
from agentworld_core.ledger.chain import ChainLinks, ScheduledDirectory
from agentworld_core.membership.directory import directory_hash, quorum_weight, total_weight
from agentworld_core.messages import Directory
from agentworld_node.cli.app import FAILED, Answer, command, command_group
from agentworld_node.cli.directory_diff import diff_directories
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, SourceOption
from agentworld_node.cli.output import console, print_pairs, print_rows
from agentworld_node.cli.progress import progress_bar
from agentworld_node.cli.world_sources import open_source
from agentworld_node.util.input_files import read_file

directory_app = command_group("directory", "Who may sign, epoch by epoch, proven from the genesis on.")

BLOCK_SECONDS = 60.0
LOOK_SECONDS = 0.5

Epoch = Annotated[int, typer.Argument(metavar="EPOCH", min=1)]


@command(directory_app)
async def show(
    epoch: Annotated[int | None, typer.Argument(metavar="[EPOCH]", min=1, help="Default: the newest.")] = None,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show the validators of an epoch, their keys and the governance keys."""
    chain, _ = await _proven(source or gateway, genesis_hash)
    found = _epoch(chain, epoch or chain.directories[-1].directory.epoch)
    return Answer(_facts(found), lambda: _print_directory(found))


@command(directory_app)
async def history(
    genesis_hash: GenesisHash = None, source: SourceOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """List all epochs of the membership directory, with the first height and the signers of each."""
    chain, _ = await _proven(source or gateway, genesis_hash)
    rows = [
        (
            item.directory.epoch, item.effective_height, len(item.directory.members), len(item.directory.revoked),
            item.directory.reason, ", ".join(signature.key_id for signature in item.directory.signatures),
        )
        for item in chain.directories
    ]  # fmt: skip
    columns = ["Epoch", "From height", "Members", "Revoked keys", "Reason", "Signed by"]
    return Answer([_facts(item) for item in chain.directories], lambda: print_rows(columns, rows))


@command(directory_app)
async def diff(
    one: Epoch,
    other: Epoch,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show how the membership directory differs between two epochs."""
    chain, _ = await _proven(source or gateway, genesis_hash)
    found = diff_directories(_epoch(chain, one).directory, _epoch(chain, other).directory)
    rows = [list(item.values()) for item in found]
    return Answer(found, lambda: print_rows(["What", f"Epoch {one}", f"Epoch {other}"], rows, empty="nothing differs"))


@command(directory_app)
async def verify(
    height: Annotated[int | None, typer.Option("--height", min=1, help="Default: the newest.")] = None,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Prove which validators could sign at a height, trusting only the genesis.

    Exits with code 4 if the chain from the genesis to that height is invalid, and with code 3 if the height has not
    been reached yet.
    """
    chain, report = await _proven(source or gateway, genesis_hash, height)
    at = max(chain.height, 1)
    found = chain.scheduled_at(at)
    proof = [
        f"the genesis is {report.genesis_hash}" + ("" if genesis_hash else ", as it is there; pin it: --genesis-hash"),
        f"governance signed every directory from the genesis to epoch {found.directory.epoch}",
    ]
    if report.signers:
        proof.append(
            f"a quorum signed each block from {report.from_height} to {at}; this one: {', '.join(report.signers)}"
        )
    if report.from_height > 1:
        proof.append(f"a quorum signed the state after block {report.from_height - 1}, which names the epochs before")

    def for_people() -> None:
        console.print(f"At height {at} these could sign:")
        _print_directory(found)
        for sentence in proof:
            console.print(f"[green]checked[/] {sentence}")

    return Answer({"height": at, **_facts(found), "signers": report.signers, "proof": proof}, for_people)


@command(directory_app)
async def restore(
    source: Annotated[
        str, typer.Argument(metavar="SOURCE", help="File of a directory, archive, data folder, or address of a node.")
    ],
    genesis_hash: GenesisHash = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Restore epochs of the membership directory that a world has lost, from any copy.

    Nodes accept only the next epoch in sequence, and only with valid governance signatures. Exits with code 1 if an
    epoch is refused; the output and the node's audit log give the reason.
    """
    rows: list[dict[str, Any]] = []
    async with GatewayClient(gateway) as client:
        newest = (await client.directory()).epoch
        held = await _held(source, genesis_hash)
        for directory in [item for item in held if item.epoch > newest] or held[-1:]:
            row = {"epoch": directory.epoch, "hash": directory_hash(directory), "status": "refused", "reason": ""}
            rows.append(row)
            try:
                row["status"] = await _restored(client, directory, wait=directory is not held[-1])
            except GatewayError as error:
                if error.status >= 500:
                    raise
                row |= {"reason": error.reason, "message": str(error)}
                break
    refused = rows[-1]["status"] == "refused"
    shown = [(row["epoch"], row["status"], row["reason"], row.get("message", "")) for row in rows]
    return Answer(rows, lambda: print_rows(["Epoch", "Status", "Reason", "Message"], shown), FAILED if refused else 0)


async def _held(source: str, genesis_hash: str | None) -> list[Directory]:
    """Return the membership directories of a source, oldest first.

    A file that contains a single directory is returned unverified, and the receiving node verifies it.
    """
    alone = _alone(Path(source))
    if alone is not None:
        return [alone]
    chain, _ = await _proven(source, genesis_hash)
    return [item.directory for item in chain.directories]


def _alone(path: Path) -> Directory | None:
    """Return the membership directory in a file, or None if ``path`` is not a file that contains just one."""
    if not path.is_file():
        return None
    with path.open("rb") as file:
        kind = schema_number(file.read(8))
    if kind != Directory.SCHEMA_NUMBER:  # type: ignore[attr-defined]
        return None
    return decode(Directory, read_file(path, field="SOURCE"))


async def _restored(client: GatewayClient, directory: Directory, *, wait: bool) -> str:
    """Submit a membership directory for restore, and return the status that the node reports.

    With ``wait``, poll until a block includes it, because the node accepts the next epoch only then. Raises TimedOut if
    no block includes it in time.
    """
    until = time.monotonic() + BLOCK_SECONDS
    while True:
        status = str((await client.publish_directory(directory, restore=True))["status"])
        if not wait or status != "waiting":
            return status
        if time.monotonic() >= until:
            says = f"epoch {directory.epoch} waits for a block"
            raise TimedOut(says, field="SOURCE", remedy="see why the world does not move, then run this again")
        await asyncio.sleep(LOOK_SECONDS)


async def _proven(
    place: str, genesis_hash: str | None, height: int | None = None
) -> tuple[ChainLinks, VerificationReport]:
    """Verify the chain at ``location`` up to ``height`` (default: the latest), and return it with the report.

    Blocks before the nearest signed snapshot are skipped.
    """
    async with open_source(place) as source:
        verifier = Verifier(await source.genesis(), trusted_genesis=genesis_hash)
        tip = await source.tip()
        newest = 0 if tip is None else tip.height
        start = max(1, min(height or newest, newest))
        with progress_bar("verifying") as advance:
            report = await verifier.verify(source, start=start, up_to=height, progress=advance)
        return verifier.chain, report


def _epoch(chain: ChainLinks, epoch: int) -> ScheduledDirectory:
    for found in chain.directories:
        if found.directory.epoch == epoch:
            return found
    newest = chain.directories[-1].directory.epoch
    raise NotFound(f"the newest epoch is {newest}", field="EPOCH", value=epoch)


def _facts(found: ScheduledDirectory) -> dict[str, Any]:
    return {
        "directory_hash": found.directory_hash,
        "effective_height": found.effective_height,
        "quorum_weight": quorum_weight(found.directory),
        **document(found.directory),
    }


def _print_directory(found: ScheduledDirectory) -> None:
    directory = found.directory
    print_pairs(
        f"Epoch {directory.epoch}",
        [
            ("hash", found.directory_hash),
            ("in force from", f"height {found.effective_height}"),
            ("quorum", f"weight {quorum_weight(directory)} of {total_weight(directory)} ({directory.fault_model})"),
            ("governance keys", ", ".join(key.key_id for key in directory.governance)),
            ("of which must sign", directory.governance_threshold),
            ("signed by", ", ".join(item.key_id for item in directory.signatures)),
            ("revoked keys", ", ".join(item.key_id for item in directory.revoked) or None),
            ("rules of actions", directory.rules or "as before"),
            ("reason", directory.reason),
        ],
    )
    rows = [(member.member_id, member.weight, key.key_id) for member in directory.members for key in member.keys]
    print_rows(["Member", "Weight", "Key id"], rows)
