"""The ``agentworld observe`` command, which follows a remote world with a local, read-only node."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from agentworld_cli.access_options import AccessFileOption, InternalPortOption
from agentworld_cli.app import INTERRUPTED, Answer, app, command
from agentworld_cli.embedded_node import OPTION_BY_FIELD, prepare_node_process
from agentworld_cli.formats import Output, print_json
from agentworld_cli.options import NODE_DATA, ListenPort, OutputOption, parse_hash
from agentworld_cli.output import console, errors, print_pairs
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.access_spec import INTERNAL_PORT

if TYPE_CHECKING:
    from agentworld_node.observer import SyncReport


@command(app)
async def observe(
    world: Annotated[str, typer.Option("--world", help="The ID of the world.")],
    genesis_hash: Annotated[str, typer.Option("--genesis-hash", metavar="HASH", help="Hash of the trusted genesis.")],
    peer: Annotated[
        list[str],
        typer.Option(
            "--peer",
            metavar="ADDRESS",
            help="A node of the world: HOST:PORT, or a multiaddress such as /ip4/192.0.2.7/tcp/4001/p2p/ID."
            " Use the peer-to-peer port, not the gateway's HTTP port. Can be repeated.",
        ),
    ],
    *,
    genesis: Annotated[
        Path | None,
        typer.Option("--genesis-file", metavar="FILE", help="The genesis file, if the peers do not serve it."),
    ] = None,
    data_folder: Annotated[
        Path | None,
        typer.Option(
            NODE_DATA,
            metavar="DIR",
            help="Data directory to keep and resume from. Default: a temporary directory.",
        ),
    ] = None,
    identity_file: Annotated[
        Path | None,
        typer.Option(
            "--identity-file",
            metavar="FILE",
            help="Key file to use as the network identity, whose peer ID the World lists in allowedPeers."
            " `agentworld keys generate FILE -o json` creates one and prints its peer ID.",
        ),
    ] = None,
    host: Annotated[
        str, typer.Option("--host", help="Address to listen on. Use 0.0.0.0 for all interfaces.")
    ] = "127.0.0.1",
    port: ListenPort = 0,
    replay: Annotated[
        bool, typer.Option("--replay", help="Replay every block from the genesis instead of starting from a snapshot.")
    ] = False,
    once: Annotated[
        bool, typer.Option("--once", help="Print a report and exit after reaching the latest block.")
    ] = False,
    access_file: AccessFileOption = None,
    internal_port: InternalPortOption = INTERNAL_PORT,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Follow a world from any machine, trusting only the hash of its genesis.

    The command fetches the genesis from a peer, verifies signatures and certificates, and follows new blocks. It prints
    a link with a generated token, which it keeps in the file `token` of its data directory. The link opens the web UI,
    and is the --gateway for `agentworld follow` and all other read-only commands. The observer accepts no actions, and
    no connections from other nodes.

    Examples:
        agentworld observe --world aurora --genesis-hash HASH --peer node.example.org:4001
    """
    # Imported lazily because the network libraries are slow to import.
    from agentworld_node import observer

    prepare_node_process()
    trusted_hash = parse_hash(genesis_hash, field="--genesis-hash")
    origin = observer.Origin(world_id=world, genesis_hash=trusted_hash, peers=peer, genesis_file=genesis)
    try:
        async with observer.observe(
            origin,
            folder=data_folder,
            http_host=host,
            http_port=port,
            replay=replay,
            identity_file=identity_file,
            access_path=access_file,
            internal_port=internal_port,
        ) as running:
            if once:
                report = await running.sync()
                return Answer(dataclasses.asdict(report), lambda: _print_report(world, report))
            errors.print(f"serving world {world} and its web UI at {running.url}")
            async for report in running.follow():
                _print_head(report, output)
    except asyncio.CancelledError:
        raise typer.Exit(INTERRUPTED) from None
    except AgentWorldError as error:
        error.field = OPTION_BY_FIELD.get(error.field or "", error.field)
        raise
    return None


def _print_head(report: SyncReport, output: Output) -> None:
    if output is Output.json:
        print_json(dataclasses.asdict(report))
    else:
        head = report.head
        console.print(f"height {head['height']}  block {head['block_hash']}  state root {report.state_root}")


def _print_report(world: str, report: SyncReport) -> None:
    heads = (
        f"{report.drained} received, {report.applied} applied, {report.ignored} already known,"
        f" {report.rejected} rejected"
    )
    print_pairs(
        f"World {world}",
        [
            ("height", report.head["height"]),
            ("block", report.head["block_hash"]),
            ("state root", report.state_root),
            ("signed by", f"{report.head['signers']} validator{'' if report.head['signers'] == 1 else 's'}"),
            ("heads", heads),
        ],
    )
