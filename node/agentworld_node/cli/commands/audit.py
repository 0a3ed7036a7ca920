"""Command ``audit``: the audit log of a node, followed, exported and checked."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.errors import VerificationFailed
from agentworld_client.gateway import GatewayClient
from agentworld_client.util.clock import format_utc
from agentworld_client.util.files import atomic_writer
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.ids import check_hash
from agentworld_core.ledger.genesis import genesis_hash as hash_of
from agentworld_core.membership.audit import AuditChain, to_line
from agentworld_node.cli.app import Answer, command, command_group
from agentworld_node.cli.formats import Output, print_json, print_line
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, OutputOption
from agentworld_node.cli.output import print_pairs, value_text
from agentworld_node.util.input_files import read_file

PAGE = 256
LOOK_SECONDS = 1.0

audit_app = command_group("audit", "What a node has noted of the membership: directories, revocations, refusals.")


@command(audit_app)
async def tail(
    count: Annotated[int, typer.Option("--count", "-n", min=0, help="Begin with this many of the last entries.")] = 10,
    *,
    follow: Annotated[bool, typer.Option("--follow/--no-follow", help="Go on until interrupted.")] = True,
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
) -> None:
    """Print the last entries, and new ones as they come."""
    async with GatewayClient(gateway) as client:
        _, last = await client.audit(limit=1)
        chain = AuditChain()
        after = max(0, last - count)
        while True:
            async for entry in _entries(client, chain, after=after):
                after = entry["sequence"]
                if output is Output.json:
                    print_json(entry)
                else:
                    print_line(_sentence(entry))
            if not follow:
                return
            await asyncio.sleep(LOOK_SECONDS)


@command(audit_app)
async def export(
    file: Annotated[Path, typer.Argument(help="The file to write, a JSON document on each line; it must not exist.")],
    genesis_hash: GenesisHash = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Write the log of a node into a file, checking it, so that only a whole log is exported."""
    async with GatewayClient(gateway) as client:
        chain = AuditChain(genesis_hash or hash_of(await client.genesis()))
        count = 0
        try:
            with atomic_writer(file, replace=False) as target:
                async for entry in _entries(client, chain):
                    target.write(to_line(entry) + b"\n")
                    count += 1
        except OSError as error:
            raise InvalidField(f"cannot be written: {error.strerror}", field="FILE", value=file) from error
    facts = {"file": str(file), "entries": count, "last_sequence": chain.sequence, "hash": chain.hash}
    return _answer("Exported", facts)


@command(audit_app)
async def verify(
    file: Annotated[
        Path | None, typer.Argument(help="An exported log or audit.jsonl of a data folder; default: that of the node.")
    ] = None,
    genesis_hash: GenesisHash = None,
    known: Annotated[
        str | None, typer.Option("--known", metavar="HASH", help="Hash of an entry that the log had before.")
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Check that a log is whole, and name the first entry that does not fit.

    A person who can write the file can rewrite all of it: note the last hash now and then, and give it with --known.
    Exit code 4 when an entry does not fit, the known one is not there, or there is none at all.
    """
    if known is not None:
        check_hash(known, field="--known")
    hashes: list[str] = []
    chain = AuditChain(genesis_hash or "")
    if file is not None:
        for line in read_file(file, field="FILE").splitlines():
            with _naming_entry(chain):
                hashes.append(chain.take(line)["hash"])
    else:
        async with GatewayClient(gateway) as client:
            chain = AuditChain(genesis_hash or hash_of(await client.genesis()))
            hashes = [entry["hash"] async for entry in _entries(client, chain)]
    if not hashes:
        # Every node has noted its first directory: a log without entries was emptied, or is another file.
        with _naming_entry(chain):
            raise NotFound("there are no entries to verify, and an empty log proves nothing")
    if known is not None and known not in hashes:
        with _naming_entry(None):
            raise NotFound("is not in this log: it was rewritten, or the entry has been removed by its age")
    facts = {"entries": len(hashes), "last_sequence": chain.sequence, "hash": chain.hash}
    return _answer("The log is whole", facts)


async def _entries(client: GatewayClient, chain: AuditChain, *, after: int = 0) -> AsyncIterator[dict[str, Any]]:
    """Yields the entries of a node's log behind a sequence number; VerificationFailed for one that does not fit."""
    while found := (await client.audit(after, limit=PAGE))[0]:
        for item in found:
            with _naming_entry(chain):
                entry = chain.take(to_line(item))
            yield entry
        after = chain.sequence


@contextmanager
def _naming_entry(chain: AuditChain | None) -> Iterator[None]:
    """Turns what a check says into VerificationFailed that names the entry, or the option without a chain."""
    try:
        yield
    except AgentWorldError as error:
        failed = VerificationFailed(str(error), height=0, cause_code=error.code, place=error.field)
        if chain is None:
            failed.field = "--known"
        elif chain.sequence:
            failed.field = f"entry {chain.sequence + 1}"
        else:
            failed.field = "first entry"
        raise failed from error


def _answer(title: str, facts: dict[str, Any]) -> Answer:
    return Answer(facts, lambda: print_pairs(title, [(name.replace("_", " "), facts[name]) for name in facts]))


def _sentence(entry: dict[str, Any]) -> str:
    """Returns an entry as one line for people; the hash is for programs."""
    about = " ".join(f"{name} {value_text(value)}" for name, value in entry["about"].items())
    parts = [f"{format_utc(entry['time_ms'])}  {entry['sequence']:>4}  {entry['kind']} {about}: {entry['outcome']}"]
    if entry["reason"]:
        parts.append(f"({entry['reason']})")
    if entry["asked_by"]:
        parts.append(f"asked by {entry['asked_by']}")
    if entry["left_out"]:
        parts.append(f"and {entry['left_out']} before it were left out")
    return " ".join(parts)
