"""The ``agentworld store`` commands, which check, repair, copy and garbage-collect a node's data directory."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated

import typer

from agentworld.sources import open_source
from agentworld_cli.app import FAILED, NOT_VERIFIED, Answer, command, command_group
from agentworld_cli.options import NODE_DATA
from agentworld_cli.output import console, labeled, print_pairs, print_rows
from agentworld_cli.suggestions import format_command
from agentworld_cli.verification import new_sandbox
from agentworld_node.config_files import read_genesis
from agentworld_node.ledger.waiver import create_waiver
from agentworld_node.maintenance.check import CheckReport
from agentworld_node.maintenance.check import check as check_folder
from agentworld_node.maintenance.copy import copy_data_dir
from agentworld_node.maintenance.gc import collect
from agentworld_node.maintenance.inventory import Amount
from agentworld_node.maintenance.pins import PinInfo, add_pin, list_pins, remove_pin
from agentworld_node.maintenance.repair import NON_BLOB_COUNTERS
from agentworld_node.maintenance.repair import repair as repair_folder
from agentworld_supervisor.copies import separate_node_data

store_app = command_group(
    "store",
    "Check, repair, copy and clean up a node's data directory.\n\nStop the node before you run check, repair or gc.",
)
pins_app = command_group(
    "pins",
    "Protect data from garbage collection. These commands also work while the node is running.",
    within=store_app,
)

DataOption = Annotated[
    Path,
    typer.Option(NODE_DATA, metavar="DIR", help="The node's data directory, which contains world.sqlite."),
]
MAX_SHOWN_FINDINGS = 20


@command(store_app)
def check(data: DataOption) -> Answer:
    """Verify the hash of every blob, the indexes, and that all data that the blocks refer to is present.

    The command changes nothing. It exits with code 4 if data is damaged or missing, and with code 1 if the directory
    cannot be checked, for example because its node is running.

    Examples:
        agentworld store check --node-data ./data
    """
    report = check_folder(data)
    return Answer(
        report.as_dict(), lambda: _print_check_report(report, data), exit_code=0 if report.is_intact else NOT_VERIFIED
    )


@command(store_app)
async def repair(
    data: DataOption,
    sources: Annotated[
        list[str] | None,
        typer.Option(
            "--from",
            metavar="SOURCE",
            help="A node URL, another replica's data directory or an archive to fetch data from. Can be repeated.",
        ),
    ] = None,
    genesis: Annotated[
        Path | None,
        typer.Option(
            "--genesis-file", metavar="FILE", help="The genesis file, if the data directory has lost its copy."
        ),
    ] = None,
    votes_lost: Annotated[
        bool,
        typer.Option(
            "--votes-lost",
            help="Start an empty vote record. The node recovers its votes from the other members before it signs.",
        ),
    ] = False,
) -> Answer:
    """Repair the problems that `store check` finds, by fetching data from other replicas and replaying blocks.

    Replacement data is verified against the hashes in the blocks, whatever its source. A damaged file is kept next to
    its replacement. If problems remain, the command lists them and exits with code 4.

    Examples:
        agentworld store repair --node-data ./data --from http://127.0.0.1:8080
    """
    separate_node_data(data)
    async with AsyncExitStack() as stack:
        opened_sources = {
            location: await stack.enter_async_context(open_source(location)) for location in sources or ()
        }
        document = None if genesis is None else read_genesis(genesis)
        report = await repair_folder(
            data, genesis=document, sources=opened_sources, sandbox=new_sandbox(), votes_lost=votes_lost
        )

    def print_text() -> None:
        repaired = [
            (name if name in NON_BLOB_COUNTERS else f"from {name}", count) for name, count in report.mended.items()
        ]
        if repaired:
            print_pairs("Repaired", repaired)
        else:
            console.print("nothing was repaired")
        for note in report.notes:
            console.print(labeled("note", "yellow", note))
        _print_check_report(report.after, data)

    return Answer(report.as_dict(), print_text, exit_code=0 if report.after.is_intact else NOT_VERIFIED)


@command(store_app)
def gc(
    data: DataOption,
    max_bytes: Annotated[
        int | None,
        typer.Option("--max-bytes", min=0, help="Stop deleting once the blobs fit into this many bytes."),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show how much would be deleted, without deleting anything.")
    ] = False,
) -> Answer:
    """Free disk space by deleting the blobs that no block, retained snapshot or pin needs.

    Exits with code 1 if the needed blobs exceed --max-bytes, or if they cannot be determined.
    """
    separate_node_data(data)
    report = collect(data, max_bytes=max_bytes, dry_run=dry_run)

    def print_text() -> None:
        print_pairs(
            "Space",
            [
                ("would be removed" if dry_run else "removed", _format_amount(report.removed)),
                ("remaining", _format_amount(report.left)),
            ],
        )
        if report.is_over_limit:
            console.print(
                labeled(
                    "over the limit:", "yellow", f"the remaining blobs are all needed, and exceed {max_bytes} bytes"
                )
            )

    return Answer(report.as_dict(), print_text, exit_code=FAILED if report.is_over_limit else 0)


@command(store_app)
def copy(
    target: Annotated[
        Path, typer.Argument(metavar="TARGET", help="The directory to copy to. It must be new or empty.")
    ],
    data: DataOption,
) -> Answer:
    """Create a consistent copy of a data directory, even while its node is running.

    Never run two nodes on copies of the same directory.
    """
    size = copy_data_dir(data, target)
    return Answer({"target": str(target), "bytes": size}, lambda: console.print(f"copied {size} bytes to {target}"))


@command(store_app)
def resume_voting(data: DataOption) -> Answer:
    """Let a validator that has lost its vote record sign again without a response from every member.

    The node must be running. Such a validator asks all members for its earlier votes, and its status lists the members
    that have not responded. Bring those members back if you can.

    After this command, responses from a quorum are enough. If only an absent member has one of its votes, the validator
    may then contradict that vote and be reported for equivocation.
    """
    create_waiver(data)
    message = "The validator will resume voting as soon as a quorum of the members has responded."
    return Answer({"data_folder": str(data)}, lambda: console.print(message))


@command(pins_app)
def add(
    target: Annotated[str, typer.Argument(metavar="HEIGHT|HASH", help="A block, a snapshot's manifest, or any blob.")],
    data: DataOption,
    note: Annotated[str, typer.Option("--note", help="The reason for the pin.")] = "",
) -> Answer:
    """Pin a block (with its parts and snapshot), a snapshot or a blob, so that it is kept until you remove the pin."""
    separate_node_data(data)
    pinned = add_pin(data, target, note=note)

    def print_text() -> None:
        pairs = [("item", _describe_pin(pinned)), ("hash", pinned.pin.hash), ("protected blobs", pinned.blobs)]
        print_pairs("Pinned", pairs)
        if pinned.without_snapshot:
            console.print(
                labeled("note", "yellow", "the snapshot of this block is no longer stored, and is not part of the pin")
            )

    return Answer(pinned.as_dict(), print_text)


@command(pins_app)
def remove(
    target: Annotated[str, typer.Argument(metavar="HEIGHT|HASH", help="The pinned height or hash.")], data: DataOption
) -> Answer:
    """Remove a pin. Data that only this pin kept can then be garbage-collected."""
    separate_node_data(data)
    pin = remove_pin(data, target)
    return Answer({"hash": pin.hash, "removed": True}, lambda: console.print(f"{pin.hash} is no longer pinned"))


@command(pins_app, "list")
def list_all_pins(data: DataOption) -> Answer:
    """List all pins."""
    pinned = list_pins(data)
    rows = [(_describe_pin(item), item.pin.hash, item.blobs, item.pin.note or None) for item in pinned]
    return Answer(
        [item.as_dict() for item in pinned],
        lambda: print_rows(["Item", "Hash", "Blobs", "Note"], rows, empty="nothing is pinned"),
    )


def _describe_pin(pinned: PinInfo) -> str:
    return f"{pinned.pin.kind} {pinned.pin.height}" if pinned.pin.height else pinned.pin.kind


def _print_check_report(report: CheckReport, data: Path) -> None:
    pairs: list[tuple[str, object]] = [
        *([("first block", report.first)] if report.first > 1 else []),
        ("height", report.height),
        ("snapshots", ", ".join(map(str, report.snapshots)) or "none"),
        ("stored", _format_amount(report.stored)),
        ("not needed", _format_amount(report.unreferenced)),
        ("damaged", report.damaged),
        ("missing", report.missing),
    ]
    optional_pairs = [
        ("damaged, but not needed", report.damaged_unreferenced),
        ("actions pending until the next start", report.waiting),
    ]
    print_pairs("Data directory", pairs + [(name, count) for name, count in optional_pairs if count])
    if report.findings:
        listed = report.findings[:MAX_SHOWN_FINDINGS]
        rows = [(item.problem, item.kind, item.height or None, item.hash) for item in listed]
        print_rows(["Problem", "Kind", "Height", "Blob"], rows)
    count = report.damaged + report.missing + report.damaged_unreferenced
    if count > MAX_SHOWN_FINDINGS:
        console.print(f"and {count - MAX_SHOWN_FINDINGS} more; --output json lists up to a thousand")
    for problem in report.index_problems[:MAX_SHOWN_FINDINGS]:
        console.print(labeled("rows", "red", problem))
    if report.index_problem_count > MAX_SHOWN_FINDINGS:
        console.print(f"and {report.index_problem_count - MAX_SHOWN_FINDINGS} more problems of this kind")
    if report.pool_problem:
        console.print(
            labeled(
                "pending actions",
                "yellow",
                f"{report.pool_problem}; the node will move the file aside at its next start",
            )
        )
    if report.log_problem:
        console.print(labeled("blocks", "red", report.log_problem))
    if report.votes_problem:
        console.print(labeled("votes", "red", report.votes_problem))
    if report.is_intact:
        console.print(labeled("intact:", "green", "no data is damaged or missing"))
    elif report.needs_repair:
        console.print(f"to repair it: {format_command('store', 'repair', NODE_DATA, data)}")


def _format_amount(amount: Amount) -> str:
    return f"{amount.blobs} blobs, {amount.bytes} bytes"
