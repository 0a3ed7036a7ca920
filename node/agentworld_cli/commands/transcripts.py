"""The ``agentworld transcripts`` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import NOT_VERIFIED, Answer, app, command
from agentworld_cli.formats import Output
from agentworld_cli.local_worlds import print_note
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, OutputOption, SourceOption
from agentworld_cli.output import print_error, print_rows
from agentworld_cli.sources import open_source
from agentworld_client.gateway_source import GatewaySource
from agentworld_client.mcp.transcript import check, find_transcripts, state_reader
from agentworld_client.mcp.usage import count_outcomes
from agentworld_core.errors import HashMismatch, InvalidField, Unsupported, WrongWorld
from agentworld_util.extras import how_to_install
from agentworld_util.os_errors import reason_of


def _skips_gateway(options: dict[str, Any]) -> bool:
    return bool(options["source"]) or options["agent"] is not None or options["round_number"] is not None


@command(app, skips_gateway=_skips_gateway)
async def transcripts(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE…", help="Transcript files or directories written by `agentworld mcp --record` or by a study."
        ),
    ],
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
    source: SourceOption = None,
    agent: Annotated[str | None, typer.Option("--agent", help="Show the turns of this agent.")] = None,
    round_number: Annotated[int | None, typer.Option("--round", help="Show the turns of this round.")] = None,
) -> Answer:
    """Verify the transcripts that `agentworld mcp --record` wrote against the ledger, or show their turns.

    While it is recorded, an agent periodically seals its transcript: it stores the hash of the lines so far in the
    ledger. Lines that were written after the last seal are reported as unsealed.

    The command checks the hashes and every action of each transcript. It reads the ledger from --gateway, or from the
    archive or data directory given with --source. Exits with code 4 if a sealed line was changed or is missing.

    With --agent or --round, it shows the prompt, reasoning, call and result of each turn in one file or directory. This
    needs no ledger and verifies nothing. A tool call that belongs to no note is shown as a turn of its own.

    Examples:
        agentworld transcripts ./transcripts
        agentworld transcripts ./transcripts/ada.jsonl --source world.tar
        agentworld transcripts ./run-1 --agent ada --round 3
    """
    if agent is not None or round_number is not None:
        if source or len(files) > 1:
            remedy = "name one file or directory, and use --source in a separate command"
            raise typer.BadParameter(f"--agent and --round only show turns; {remedy}")
        return _show_turns(files[0], agent=agent, number=round_number)
    results: list[dict[str, Any]] = []
    files = [file for path in files for file in find_transcripts(path)]
    async with open_source(source) if source else GatewaySource(gateway) as ledger:
        read_state = await state_reader(ledger)
        try:
            for file in files:
                sealed = await check(file, ledger, read_state=read_state)
                results.append({"file": str(file), **sealed, "turns": count_outcomes(file, sealed["lines"])})
        except OSError as error:
            remedy = "specify an AGENT.jsonl file, or a directory that contains such files"
            raise InvalidField(f"cannot be read: {reason_of(error)}", field=error.filename, remedy=remedy) from None
        except (HashMismatch, WrongWorld) as error:
            print_error(error, output)
            raise typer.Exit(NOT_VERIFIED) from None
    rows = [
        [result[name] for name in ("file", "agent", "lines", "actions", "unsealed", "object")] for result in results
    ]
    columns = ["File", "Agent", "Sealed lines", "Actions", "Unsealed lines", "Hash in object"]
    turns = [", ".join(f"{count} {name}" for name, count in result["turns"].items() if count) for result in results]
    if any(turns):  # only transcripts with notes have turns
        columns.append("Sealed turns")
        rows = [[*row, text] for row, text in zip(rows, turns, strict=True)]
    return Answer({"records": results}, lambda: print_rows(columns, rows))


def _show_turns(path: Path, *, agent: str | None, number: int | None) -> Answer:
    try:  # these modules need the package mcp, which a verification does not
        from agentworld.studies.turns import load_turns
        from agentworld_cli.turn_text import print_turns, select_turns
    except ModuleNotFoundError as error:
        remedy = f"install it{how_to_install('mcp')}"
        raise Unsupported(f"--agent and --round need the package {error.name}", remedy=remedy) from None

    rows, warning = load_turns(path)
    if warning:
        print_note(warning)
    selected = select_turns(rows, agent=agent, number=number)
    return Answer({"turns": selected}, lambda: print_turns(selected))
