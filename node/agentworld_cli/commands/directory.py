"""The ``agentworld directory`` commands, which show, verify and restore a world's membership directories.

A membership directory is the signed list of validators and their keys. Its version number is the epoch. Every directory
that these commands show is first verified back to the genesis.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import FAILED, Answer, command, command_group
from agentworld_cli.governance.directory_diff import diff_directories, difference_rows
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, SourceOption
from agentworld_cli.output import console, labeled, print_pairs, print_rows
from agentworld_cli.progress import progress_bar
from agentworld_cli.sources import open_source
from agentworld_client.audit.verifier import VerificationReport, Verifier
from agentworld_client.errors import GatewayError, is_internal_route
from agentworld_client.formats.json_format import document
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import read_latest_height
from agentworld_core.codec import decode, schema_number
from agentworld_core.errors import NotFound, TimedOut
from agentworld_core.ledger.chain import ChainLinks, ScheduledDirectory
from agentworld_core.membership.directory import directory_hash, quorum_weight, total_weight
from agentworld_core.messages import Directory
from agentworld_util.input_files import read_file

directory_app = command_group(
    "directory", "Show, verify and restore the membership directory, the signed list of validators and their keys."
)

INCLUSION_TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.5

Epoch = Annotated[
    int, typer.Argument(metavar="EPOCH", min=1, help="An epoch (version number) of the membership directory.")
]


@command(directory_app)
async def show(
    epoch: Annotated[
        int | None, typer.Argument(metavar="EPOCH", min=1, help="The epoch to show. Default: the latest.")
    ] = None,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show the validators of an epoch, their keys and the governance keys."""
    chain, _ = await _verify_chain(source or gateway, genesis_hash)
    scheduled = _find_epoch(chain, epoch or chain.directories[-1].directory.epoch)
    return Answer(_directory_document(scheduled), lambda: _print_directory(scheduled))


@command(directory_app)
async def history(
    genesis_hash: GenesisHash = None, source: SourceOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """List all epochs of the membership directory, with the first height and the signers of each."""
    chain, _ = await _verify_chain(source or gateway, genesis_hash)
    rows = [
        (
            item.directory.epoch, item.effective_height, len(item.directory.members),
            len(item.directory.revoked) + len(item.omitted),
            item.directory.reason, ", ".join(signature.key_id for signature in item.directory.signatures),
        )
        for item in chain.directories
    ]  # fmt: skip
    columns = ["Epoch", "From height", "Members", "Revoked keys", "Reason", "Signed by"]
    return Answer([_directory_document(item) for item in chain.directories], lambda: print_rows(columns, rows))


@command(directory_app)
async def diff(
    first: Epoch,
    second: Epoch,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show how the membership directory differs between two epochs."""
    chain, _ = await _verify_chain(source or gateway, genesis_hash)
    before, after = (
        replace(item.directory, revoked=item.omitted.with_listed(item.directory))
        for item in (_find_epoch(chain, first), _find_epoch(chain, second))
    )
    differences = diff_directories(before, after)
    rows = difference_rows(differences)
    return Answer(
        differences, lambda: print_rows(["Item", f"Epoch {first}", f"Epoch {second}"], rows, empty="no differences")
    )


@command(directory_app)
async def verify(
    height: Annotated[
        int | None, typer.Option("--height", min=1, help="The height to verify. Default: the latest.")
    ] = None,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Prove which validators could sign at a height, trusting only the genesis.

    Exits with code 4 if the chain from the genesis to that height is invalid, and with code 3 if the height has not
    been reached yet.
    """
    chain, report = await _verify_chain(source or gateway, genesis_hash, height)
    verified_height = max(chain.height, 1)
    scheduled = chain.scheduled_at(verified_height)
    proof = [
        f"the genesis is {report.genesis_hash}"
        + ("" if genesis_hash else ", as reported by the source; pin it with --genesis-hash"),
        f"the governance keys signed every membership directory from the genesis to epoch {scheduled.directory.epoch}",
    ]
    if report.signers:
        signers = ", ".join(report.signers)
        proof.append(
            f"a quorum signed each block from {report.from_height} to {verified_height}; signers of this block:"
            f" {signers}"
        )
    if report.from_height > 1:
        proof.append(
            f"a quorum signed the state after block {report.from_height - 1}, which records the earlier epochs"
        )

    def print_text() -> None:
        console.print(f"Validators that could sign at height {verified_height}:")
        _print_directory(scheduled)
        for sentence in proof:
            console.print(labeled("checked", "green", sentence))

    return Answer(
        {"height": verified_height, **_directory_document(scheduled), "signers": report.signers, "proof": proof},
        print_text,
    )


@command(directory_app, skips_gateway=lambda _options: False)  # it copies from its source to the gateway
async def restore(
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE", help="A membership directory file, an archive, a data directory or a node URL."
        ),
    ],
    genesis_hash: GenesisHash = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Restore epochs of the membership directory that a world has lost, from any copy.

    Nodes accept only the next epoch in sequence, and only with valid governance signatures. Exits with code 1 if an
    epoch is rejected; the output and the node's audit log give the reason.
    """
    rows: list[dict[str, Any]] = []
    async with GatewayClient(gateway) as client:
        latest_epoch = (await client.directory()).epoch
        directories = await _load_directories(source, genesis_hash)
        for directory in [item for item in directories if item.epoch > latest_epoch] or directories[-1:]:
            row = {"epoch": directory.epoch, "hash": directory_hash(directory), "status": "refused", "reason": ""}
            rows.append(row)
            try:
                row["status"] = await _submit_directory(client, directory, wait=directory is not directories[-1])
            except GatewayError as error:
                if error.status >= 500 or is_internal_route(error):
                    raise
                row |= {"reason": error.reason, "message": str(error)}
                break
    refused = rows[-1]["status"] == "refused"
    table_rows = [(row["epoch"], row["status"], row["reason"], row.get("message", "")) for row in rows]
    return Answer(
        rows, lambda: print_rows(["Epoch", "Status", "Reason", "Message"], table_rows), FAILED if refused else 0
    )


async def _load_directories(source: str, genesis_hash: str | None) -> list[Directory]:
    """Return the membership directories of a source, oldest first.

    A file that contains a single directory is returned unverified, and the receiving node verifies it.
    """
    single = _read_directory_file(Path(source))
    if single is not None:
        return [single]
    chain, _ = await _verify_chain(source, genesis_hash)
    return [item.directory for item in chain.directories]


def _read_directory_file(path: Path) -> Directory | None:
    """Return the membership directory in a file, or None if ``path`` is not a file that contains just one."""
    if not path.is_file():
        return None
    with path.open("rb") as file:
        kind = schema_number(file.read(8))
    if kind != Directory.SCHEMA_NUMBER:  # type: ignore[attr-defined]
        return None
    return decode(Directory, read_file(path, field="SOURCE"))


async def _submit_directory(client: GatewayClient, directory: Directory, *, wait: bool) -> str:
    """Submit a membership directory for restore, and return the status that the node reports.

    With ``wait``, poll until a block includes it, because the node accepts the next epoch only then. Raises TimedOut if
    no block includes it in time.
    """
    deadline = time.monotonic() + INCLUSION_TIMEOUT_SECONDS
    while True:
        status = str((await client.publish_directory(directory, restore=True))["status"])
        if not wait or status != "waiting":
            return status
        if time.monotonic() >= deadline:
            message = f"timed out waiting for a block to include epoch {directory.epoch}"
            raise TimedOut(
                message,
                field="SOURCE",
                remedy="find out why the world is not producing blocks, then run this command again",
            )
        await asyncio.sleep(POLL_SECONDS)


async def _verify_chain(
    location: str, genesis_hash: str | None, height: int | None = None
) -> tuple[ChainLinks, VerificationReport]:
    """Verify the chain at ``location`` up to ``height`` (default: the latest), and return it with the report.

    Blocks before the nearest signed snapshot are skipped.
    """
    async with open_source(location, genesis_hash=genesis_hash) as source:
        verifier = Verifier(await source.genesis(), trusted_genesis=genesis_hash)
        tip_height = await read_latest_height(source)
        start = max(1, min(height or tip_height, tip_height))
        with progress_bar("verifying") as advance:
            report = await verifier.verify(source, start=start, up_to=height, progress=advance)
        return verifier.chain, report


def _find_epoch(chain: ChainLinks, epoch: int) -> ScheduledDirectory:
    for scheduled in chain.directories:
        if scheduled.directory.epoch == epoch:
            return scheduled
    latest_epoch = chain.directories[-1].directory.epoch
    raise NotFound(f"does not exist; the latest epoch is {latest_epoch}", field="EPOCH", value=epoch)


def _directory_document(scheduled: ScheduledDirectory) -> dict[str, Any]:
    return {
        "directory_hash": scheduled.directory_hash,
        "effective_height": scheduled.effective_height,
        "quorum_weight": quorum_weight(scheduled.directory),
        **document(scheduled.directory),
    }


def _print_directory(scheduled: ScheduledDirectory) -> None:
    directory = scheduled.directory
    print_pairs(
        f"Epoch {directory.epoch}",
        [
            ("hash", scheduled.directory_hash),
            ("active from", f"height {scheduled.effective_height}"),
            ("quorum", f"weight {quorum_weight(directory)} of {total_weight(directory)} ({directory.fault_model})"),
            ("governance keys", ", ".join(key.key_id for key in directory.governance)),
            ("signatures required", directory.governance_threshold),
            ("signed by", ", ".join(item.key_id for item in directory.signatures)),
            ("revoked keys", ", ".join(item.key_id for item in scheduled.omitted.with_listed(directory)) or None),
            ("protocol version", directory.rules or "unchanged"),
            ("reason", directory.reason),
        ],
    )
    rows = [(member.member_id, member.weight, key.key_id) for member in directory.members for key in member.keys]
    print_rows(["Member", "Weight", "Key ID"], rows)
