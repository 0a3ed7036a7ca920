"""The ``agentworld audit`` commands, which follow, export and verify a node's audit log.

The audit log records membership decisions, such as accepted directories and revoked keys. Its entries form a hash
chain.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.formats import Output, print_json, print_line
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, OutputOption
from agentworld_cli.output import print_pairs, value_text
from agentworld_client.errors import VerificationFailed
from agentworld_client.gateway import GatewayClient
from agentworld_client.gateway_source import GatewaySource
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.ids import check_hash
from agentworld_core.ledger.genesis import genesis_hash as hash_of
from agentworld_core.membership.audit import AuditChain, to_line
from agentworld_util.clock import format_utc
from agentworld_util.files import atomic_writer
from agentworld_util.input_files import read_file

PAGE_SIZE = 256
POLL_SECONDS = 1.0

audit_app = command_group(
    "audit", "Follow, export and verify a node's audit log of membership changes, revocations and rejections."
)


@command(audit_app)
async def tail(
    count: Annotated[int, typer.Option("--count", "-n", min=0, help="Number of recent entries to print first.")] = 10,
    *,
    follow: Annotated[
        bool, typer.Option("--follow/--no-follow", help="Keep printing new entries until interrupted.")
    ] = True,
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
) -> None:
    """Print the latest entries of a node's audit log, and then new entries as they are written."""
    async with GatewaySource(gateway) as client:
        _, last_sequence = await client.audit(limit=1)
        chain = AuditChain()
        after = max(0, last_sequence - count)
        while True:
            async for entry in _fetch_entries(client, chain, after=after):
                after = entry["sequence"]
                if output is Output.json:
                    print_json(entry)
                else:
                    print_line(_format_entry(entry))
            if not follow:
                return
            await asyncio.sleep(POLL_SECONDS)


@command(audit_app)
async def export(
    file: Annotated[Path, typer.Argument(help="The JSON Lines file to create. It must not exist yet.")],
    genesis_hash: GenesisHash = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Verify a node's audit log and write it to a file.

    No file is written if the verification fails.
    """
    async with GatewaySource(gateway) as client:
        chain = AuditChain(genesis_hash or hash_of(await client.genesis()))
        count = 0
        try:
            with atomic_writer(file, replace=False) as target:
                async for entry in _fetch_entries(client, chain):
                    target.write(to_line(entry) + b"\n")
                    count += 1
        except OSError as error:
            raise InvalidField(f"cannot be written: {error.strerror}", field="FILE", value=file) from error
    summary = {"file": str(file), "entries": count, "last_sequence": chain.sequence, "hash": chain.hash}
    return _summary_answer("Exported", summary)


@command(audit_app, skips_gateway=lambda options: options["file"])
async def verify(
    file: Annotated[
        Path | None,
        typer.Argument(
            help="An exported log, or audit.jsonl in a data directory. Default: the log of the node at --gateway."
        ),
    ] = None,
    genesis_hash: GenesisHash = None,
    known: Annotated[
        str | None,
        typer.Option("--known", metavar="HASH", help="Hash of a previously recorded entry that the log must contain."),
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Verify the hash chain of an audit log, and report the first invalid entry.

    Anyone who can write to the log file can recompute the whole chain. To detect that, record the last hash from time
    to time and pass it with --known.

    Exits with code 4 if an entry is invalid, the --known entry is missing, or the log is empty.

    Examples:
        agentworld audit verify
        agentworld audit verify audit.jsonl --known HASH
    """
    if known is not None:
        check_hash(known, field="--known")
    hashes: list[str] = []
    chain = AuditChain(genesis_hash or "")
    if file is not None:
        data = read_file(file, field="FILE")
        # A damaged byte is replaced, so that the verification fails at its entry.
        for line in data.decode(json.detect_encoding(data), errors="replace").encode().splitlines():
            with _as_verification_failure(chain):
                hashes.append(chain.verify_next(line)["hash"])
    else:
        async with GatewaySource(gateway) as client:
            chain = AuditChain(genesis_hash or hash_of(await client.genesis()))
            hashes = [entry["hash"] async for entry in _fetch_entries(client, chain)]
    if not hashes:
        # Every node logs its first membership directory, so an empty log was truncated or is the wrong file.
        with _as_verification_failure(chain):
            raise NotFound("the audit log is empty, so there is nothing to verify")
    if known is not None and known not in hashes:
        with _as_verification_failure(None):
            raise NotFound("is not in this log: either the log was rewritten, or the entry expired and was removed")
    summary = {"entries": len(hashes), "last_sequence": chain.sequence, "hash": chain.hash}
    return _summary_answer("The audit log is intact", summary)


async def _fetch_entries(client: GatewayClient, chain: AuditChain, *, after: int = 0) -> AsyncIterator[dict[str, Any]]:
    """Yield a node's audit entries after sequence number ``after``, verifying each against ``chain``.

    Raises VerificationFailed for an entry that does not continue the hash chain.
    """
    while page := (await client.audit(after, limit=PAGE_SIZE))[0]:
        for item in page:
            with _as_verification_failure(chain):
                entry = chain.verify_next(to_line(item))
            yield entry
        after = chain.sequence


@contextmanager
def _as_verification_failure(chain: AuditChain | None) -> Iterator[None]:
    """Convert an AgentWorldError inside the ``with`` statement to VerificationFailed.

    The new error names the audit log entry that was being verified, which is the next one of ``chain``. If ``chain`` is
    None, it names the ``--known`` option instead.
    """
    try:
        yield
    except AgentWorldError as error:
        failure = VerificationFailed(str(error), height=0, cause_code=error.code, place=error.field)
        if chain is None:
            failure.field = "--known"
        elif chain.sequence:
            failure.field = f"entry {chain.sequence + 1}"
        else:
            failure.field = "first entry"
        raise failure from error


def _summary_answer(title: str, summary: dict[str, Any]) -> Answer:
    return Answer(summary, lambda: print_pairs(title, [(name.replace("_", " "), summary[name]) for name in summary]))


def _format_entry(entry: dict[str, Any]) -> str:
    """Format an audit entry as one line of text. The hash appears only in JSON output."""
    about = " ".join(f"{name} {value_text(value)}" for name, value in entry["about"].items())
    parts = [f"{format_utc(entry['time_ms'])}  {entry['sequence']:>4}  {entry['kind']} {about}: {entry['outcome']}"]
    if entry["reason"]:
        parts.append(f"({entry['reason']})")
    if entry["asked_by"]:
        parts.append(f"requested by {entry['asked_by']}")
    if entry["left_out"]:
        parts.append(f"({entry['left_out']} earlier entries were omitted)")
    return " ".join(parts)
