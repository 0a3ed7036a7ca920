"""The ``agentworld debug`` command."""

from __future__ import annotations

import bdb
import dataclasses
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld.debugging.block import rerun_target
from agentworld.debugging.history import find_step, prepare_step, rerun_range
from agentworld.debugging.local_rules import LocalRules
from agentworld.debugging.observing import Observer
from agentworld.debugging.results import Rerun
from agentworld.debugging.saving import save_rules
from agentworld.debugging.summary import RangeSummary
from agentworld_cli.app import DIFFERENT, INTERRUPTED, NOTHING_CHECKED, Answer, app, command
from agentworld_cli.debug.report import describe_file, print_difference, print_migration, print_rerun
from agentworld_cli.debug.target import FIELD, check_target, replace_time, resolve_target
from agentworld_cli.debug.terminal import lend_terminal
from agentworld_cli.dev.target import DEV_WORLDS_DIR
from agentworld_cli.formats import Output, print_line
from agentworld_cli.history_options import find_heights, parse_moment
from agentworld_cli.local_worlds import (
    default_base_dir,
    project_world,
    rule_files_of,
    selected_world,
    world_dir_for_gateway,
)
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, GenesisHash, OutputOption, Settings, SourceOption
from agentworld_cli.output import errors
from agentworld_cli.progress import catch_up, progress_bar
from agentworld_cli.sources import open_source
from agentworld_client.audit.history import state_at
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.description import description_of
from agentworld_client.errors import GatewayError
from agentworld_client.query.bounds import Bound, Moment
from agentworld_client.query.short_ids import parse_height
from agentworld_client.source import WorldSource, is_missing
from agentworld_core.access import PLAYER_ROLE
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.messages import Genesis
from agentworld_core.terminal import printable
from agentworld_core.world.tree import Tree
from agentworld_sandbox.scripts import module_id_of
from agentworld_supervisor.module_files import parse_parameters

MAX_LISTED = 1_000
"""The number of differences that are kept in memory and listed. All are counted."""

_FILE_REMEDY = "add the file with the rules, such as town.py, to the command"


@command(app, skips_gateway=lambda options: options["source"] or _stopped_world_dir())
async def debug(
    context: typer.Context,
    target: Annotated[
        str | None,
        typer.Argument(
            metavar=FIELD,
            help="An action's ID, or the height or time of a beat. The first 8 digits of an ID are enough."
            " Omit this argument with --from or --to.",
        ),
    ] = None,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="FILE...",
            help="Rules to run in place of the modules with the same names. Default: the files of a development world.",
        ),
    ] = None,
    *,
    post_mortem: Annotated[bool, typer.Option("--pdb", help="Start pdb where a rule raises an exception.")] = False,
    start: Annotated[
        str | None, typer.Option("--from", metavar="HEIGHT|TIME", help="First height or time of a range. Default: 1.")
    ] = None,
    up_to: Annotated[
        str | None,
        typer.Option("--to", metavar="HEIGHT|TIME", help="Last height or time of a range. Default: the latest."),
    ] = None,
    rules_dir: Annotated[
        Path | None,
        typer.Option(
            "--save-rules",
            metavar="DIR",
            help="Run nothing, but write the source that was deployed for the action or height to DIR/MODULE/."
            " Without an action or a height, write the active rules.",
        ),
    ] = None,
    settings: Settings = None,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
) -> Answer:
    """Run a recorded action or beat again, with its state, payload, time and random numbers.

    The command shows the prints, the result or traceback, the events and the changed rows, and compares the outcome
    with the recorded one. The world does not change. Your files run in this process, without a sandbox, so breakpoint()
    and debuggers work. All other modules run in the sandbox. With -o json, prints and pdb use standard error.

    The outcome always comes from a run in the sandbox, so changing a variable in pdb does not affect it. New migrations
    convert the recorded state before and after each call, which is slow for large tables. Prints are cut after 65,536
    characters.

    With --from or --to, the command lists the actions and beats whose outcome the files would change, up to 1,000. Each
    runs from its recorded state. The command also shows the effect of each new migration on the last state, and names
    the edited code that never ran.

    Exit codes: 0 if the action or beat ran, whatever its outcome, or if no outcome in the range changes; 5 if one
    changes, or if new migrations delete more rows than they add; 6 if nothing in the range calls these rules; 1 to 4
    for errors, as in other commands.

    Examples:
        agentworld debug 3f9a61c2 --pdb
        agentworld debug 120 town.py --source world.tar
        agentworld debug --from 1 town.py --set TAX=20
        agentworld debug 120 --save-rules old
    """
    files, call_name = files or [], None
    bounds = parse_moment(start, "--from", is_end=False), parse_moment(up_to, "--to")
    if rules_dir is not None:
        if files or settings or post_mortem or start or up_to:
            context.fail("--save-rules runs nothing. Give only an action's ID or a height.")
        call_name = target and check_target(target)
    elif start is not None or up_to is not None:
        files = [Path(target), *files] if target else files
        _check_range(context, files, bounds, post_mortem=post_mortem)
    elif target is None:
        context.fail("Give an action's ID, the height of a beat, or a range such as --from 1.")
    else:
        call_name = check_target(target)
    location, dev_files = (source, []) if source else _choose_world(context, gateway)
    async with open_source(location, genesis_hash=genesis_hash) as world:
        genesis = await _read_genesis(world, genesis_hash)
        call_name = call_name and await replace_time(world, call_name)
        first, last = await _find_range(world, *bounds)
        latest = await _wait_for_blocks(world, call_name, up_to=last)
        if rules_dir is not None:
            return await _save_rules(world, genesis, target=call_name, latest=latest, directory=rules_dir)
        if call_name is None:
            if dev_files and not files:
                files = _select_active(dev_files, await state_at(world, genesis, latest))
            rules = _load_rules(files, settings, is_required=True, rebuilds=True)
            return await _check_history(world, genesis, rules=rules, first=first, last=last or latest)
        rules = _load_rules(files, settings) if files else LocalRules()  # Report a wrong file before the long part.
        call, height = await resolve_target(world, call_name)
        with progress_bar("rebuilding the state") as advance, _explain_missing_history():
            step = await find_step(world, genesis, height, progress=advance)
            if not files:
                rules = _load_rules(_select_active(dev_files, step.before), settings, is_required=post_mortem)
            await prepare_step(world, genesis, rules=rules, step=step, target=call, progress=advance)
    with _observe_in_terminal(output, post_mortem=post_mortem) as observer:
        run = rerun_target(step, rules, target=call, observer=observer)
    return Answer(run.as_dict(), lambda: _print_with_hints(run, post_mortem=post_mortem))


async def _find_range(world: WorldSource, start: Bound | None, to: Bound | None) -> tuple[int, int | None]:
    """Return the first and the last height of a range. None stands for the latest height."""
    if not isinstance(start, Moment) and not isinstance(to, Moment):
        return start or 1, to
    heights = await find_heights(world, start, to)
    if not heights:
        remedy = "choose a longer range; `agentworld follow --from TIME --no-follow` lists the blocks with their times"
        raise NotFound("there is no block in this range", remedy=remedy)
    return heights[0], heights[-1]


async def _wait_for_blocks(world: WorldSource, call_name: str | None, *, up_to: int | None) -> int:
    """Wait until the source has caught up with the blocks that the command needs, and return its latest height."""
    if call_name is None:  # a range or the active rules end at the latest block
        await catch_up(world, up_to)
    elif (wanted_height := parse_height(call_name)) is not None:
        await catch_up(world, wanted_height)
    return 0 if (tip := await world.tip()) is None else tip.height


@contextmanager
def _observe_in_terminal(output: Output, *, post_mortem: bool) -> Iterator[Observer]:
    """Give the terminal to the prints and breakpoints of the rules. End the command if the user quits the debugger."""
    try:
        with lend_terminal(sys.stderr if output is Output.json else sys.stdout):
            yield Observer(interactive=True, on_error=_start_pdb if post_mortem else None)
    except bdb.BdbQuit:
        errors.print("the debugger ended before the rule did; PYTHONBREAKPOINT=0 skips breakpoints")
        raise typer.Exit(INTERRUPTED) from None


async def _save_rules(
    world: WorldSource, genesis: Genesis, *, target: str | None, latest: int, directory: Path
) -> Answer:
    """Write the source that has run in the block of an action or at a height, or else the active source."""
    height = (await resolve_target(world, target))[1] if target else latest
    with progress_bar("rebuilding the state") as advance, _explain_missing_history():
        if target:
            state = (await find_step(world, genesis, height, progress=advance)).before
        else:
            state = await state_at(world, genesis, latest, progress=advance)
    saved = save_rules(state, directory)
    if not any(saved.values()):
        message = f"the world had no Python rules in block {height}"
        raise NotFound(message, field="--save-rules", remedy="choose a block after their deployment")

    def print_text() -> None:
        for module_id, paths in saved.items():
            for line in [f"wrote {path}" for path in paths] or [f"{module_id} is a compiled module, without source"]:
                print_line(printable(line))

    modules = [{"module_id": module_id, "files": list(map(str, paths))} for module_id, paths in saved.items()]
    return Answer({"height": height, "modules": modules}, print_text)


def _load_rules(
    files: list[Path], settings: list[str] | None, *, is_required: bool = False, rebuilds: bool = False
) -> LocalRules:
    if not files and (is_required or settings):
        raise InvalidField("is required, because no file is known for this world", field="FILE", remedy=_FILE_REMEDY)
    by_file = parse_parameters(files, settings).values()
    parameters = {name: value for values in by_file for name, value in values.items()}
    return LocalRules(files, parameters, rebuilds=rebuilds)


def _check_range(
    context: typer.Context, files: list[Path], bounds: tuple[Bound | None, Bound | None], *, post_mortem: bool
) -> None:
    first, last = bounds
    if post_mortem:
        context.fail("--pdb needs one action or beat. Omit --from and --to.")
    if 0 in bounds:
        context.fail("The first block has the height 1.")
    if isinstance(first, int) and isinstance(last, int) and last < first:
        context.fail("--to must not be less than --from.")
    if files and not files[0].suffix and not files[0].exists():
        context.fail("With --from or --to, give only files, and no action or height.")


def _stopped_world_dir() -> Path | None:
    """Return the directory of the project's world if it is stopped. The command then reads it instead of a gateway."""
    world = selected_world() or project_world()
    return world.folder if world and not world.running else None


def _choose_world(context: typer.Context, gateway: str) -> tuple[str, list[Path]]:
    """Return the location of the world, and its files if it is one of this user's development worlds."""
    is_default = getattr(context.get_parameter_source("gateway"), "name", "") == "DEFAULT"
    location, world_dir = gateway, world_dir_for_gateway(gateway)
    if is_default and (stopped_dir := _stopped_world_dir()):
        location, world_dir = str(stopped_dir), stopped_dir
    # Any other directory may be a copy from another person, who could name any file on this machine in it.
    if world_dir is None or world_dir.resolve().parent != (default_base_dir() / DEV_WORLDS_DIR).resolve():
        return location, []
    return location, rule_files_of(world_dir)


async def _read_genesis(world: WorldSource, trusted_hash: str | None) -> Genesis:
    try:
        return await check_trusted(world, trusted_hash)
    except GatewayError as denial:
        if denial.reason == PLAYER_ROLE:
            denial.message = "debugging reads the whole state, including the secrets that a player may not see"
            denial.remedy = "use a token that may read the whole world, or send the action's ID to the world's owner"
        raise


@contextmanager
def _explain_missing_history() -> Iterator[None]:
    """Add a remedy if a source lacks a block, which can be older than the one that the user has named."""
    try:
        yield
    except AgentWorldError as error:
        if is_missing(error):
            cause = "debugging needs all blocks since an earlier snapshot, and nodes can prune them"
            error.remedy = f"{cause}. Use --source with an archive or a data directory that has this history"
        raise


def _select_active(files: list[Path], state: Tree) -> list[Path]:
    """Return the latest file of each active module. ``dev`` also remembers the files of earlier and later modules."""
    active = description_of(state)["modules"]
    by_module = {module_id_of(file.name): file for file in reversed(files)}
    return [file for module_id, file in by_module.items() if module_id in active]


def _start_pdb(error: BaseException) -> None:
    import pdb  # noqa: T100 - imported late, because an editor's debugger does not need it

    print_line(f"{type(error).__name__}: {error}")
    pdb.post_mortem(error.__traceback__)


def _print_with_hints(run: Rerun, *, post_mortem: bool) -> None:
    print_rerun(run)
    if not run.files:
        print_line(f"\nThe deployed code ran in the sandbox. For prints and breakpoints, {_FILE_REMEDY}.")
    elif post_mortem and run.error is None:
        print_line("\npdb did not start, because your files raised no exception. To stop in a rule, add breakpoint().")


async def _check_history(world: WorldSource, genesis: Genesis, *, rules: LocalRules, first: int, last: int) -> Answer:
    """Run a range of blocks again, and return the differences as the command's result."""
    summary = RangeSummary(MAX_LISTED)
    with progress_bar("checking") as advance, _explain_missing_history():
        async for run in rerun_range(world, genesis, rules, first=first, last=last, summary=summary, progress=advance):
            summary.add(run)
    checked, changed, listed = summary.checked, summary.changed, summary.changes
    notes = [note for _, file in summary.files for note in rules.notes[file]]
    notes = list(dict.fromkeys(notes + [note for run in listed for note in run.notes] + summary.caveats))
    unchecked = summary.unchecked
    notes = [note for note in notes if not any(other.startswith(f"{note};") for other in notes)]

    def print_text() -> None:
        for run in listed:
            print_difference(run)
        if changed > len(listed):
            print_line(f"and {changed - len(listed)} more, from block {listed[-1].height} on")
        for migration in summary.migrations:
            print_migration(migration, last)
        for code in unchecked:
            print_line(printable(f"not checked: {code.describe()}"))
        for note in notes:
            print_line(printable(f"note: {note}"))
        has_deployments = len({height for height, _ in summary.files}) > 1
        for height, file in summary.files:
            print_line((f"from block {height}: " if has_deployments else "") + describe_file(file))
        if checked:
            print_line(f"{changed} of {checked} actions and beats in blocks {first} to {last} would change")
        else:
            print_line(f"nothing was checked: no action or beat in blocks {first} to {last} calls these rules")
        if summary.lost_rows:
            print_line(printable(summary.describe_loss()))

    document: dict[str, Any] = {"from": first, "to": last, "checked": checked, "changed": changed, "notes": notes}
    document["changes"] = [run.as_dict() for run in listed]
    document["migrations"] = [dataclasses.asdict(migration) for migration in summary.migrations]
    document["lost_rows"] = summary.lost_rows
    document["unchecked"] = [code._asdict() | {"path": str(code.path)} for code in unchecked]
    if changed or summary.lost_rows:
        return Answer(document, print_text, DIFFERENT)
    return Answer(document, print_text, 0 if checked else NOTHING_CHECKED)
