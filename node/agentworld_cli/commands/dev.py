"""The ``agentworld dev`` command: hot reloading of rules.

The command chooses a world (``agentworld_cli.dev.target``), starts it if necessary, and runs a reload session
(``agentworld_cli.dev.session``) against it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import time
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import FAILED, app, command
from agentworld_cli.dev.event_lines import print_message
from agentworld_cli.dev.session import POLL_SECONDS, WatchedFile, open_session
from agentworld_cli.dev.target import choose_target, dev_world_dir, dev_world_name
from agentworld_cli.dev.time_keys import handle_time_keys
from agentworld_cli.formats import Output, print_json
from agentworld_cli.genesis_options import FuelLimit, Seed, genesis_fields
from agentworld_cli.local.sharing import share_world
from agentworld_cli.local.supervision import clear_world, log_to_file, migration_notices
from agentworld_cli.local.world_choice import minimal_manifests
from agentworld_cli.local_worlds import (
    local_world,
    record_world,
    world_arguments,
    world_dir_for_gateway,
    world_state_for_gateway,
)
from agentworld_cli.options import OutputOption, Settings, Share
from agentworld_cli.world_view import print_links, web_link
from agentworld_core.errors import (
    InvalidField,
    NotAvailable,
)
from agentworld_node.util.sqlite_version import check_sqlite_version
from agentworld_supervisor.final_backup import describe_kept_data, find_takeover_note
from agentworld_supervisor.manifests import ManifestSet
from agentworld_supervisor.module_files import parse_parameters
from agentworld_supervisor.ports import is_free
from agentworld_supervisor.status import WorldState
from agentworld_supervisor.supervisor import Supervisor
from agentworld_supervisor.world_dir import WorldDir, last_port
from agentworld_util.file_locks import lock_file
from agentworld_util.os_errors import raise_open_file_limit

GATEWAY_PORT = 8080
START_TURN_SECONDS = 60.0

Files = Annotated[
    list[Path],
    typer.Argument(metavar="FILE…", help="Python rules, or WebAssembly modules with their manifests next to them."),
]
Fresh = Annotated[
    bool, typer.Option("--fresh", help="Start over: delete the history of the world that this command created.")
]
Prune = Annotated[
    bool,
    typer.Option("--prune", help="Deactivate modules that dev activated earlier and that no FILE defines any more."),
]
DevGateway = Annotated[
    str | None,
    typer.Option(
        "--gateway",
        "-g",
        envvar="AGENTWORLD_GATEWAY",
        metavar="URL",
        help="Gateway of a world on this machine. Default: the project's world or the world on port 8080 if no"
        " rules of another project would be replaced there, or else a development world for the first FILE.",
    ),
]
Port = Annotated[
    int | None,
    typer.Option(
        "--port",
        "-p",
        min=0,
        max=65535,
        help="Run the development world on this port, or with 0 on any free port."
        " Default: its previous port or 8080, if that is free.",
    ),
]
Everything = Annotated[
    bool, typer.Option("--all", help="Show every event and print, including repeated events and agent moves.")
]
Quiet = Annotated[
    bool, typer.Option("--quiet", help="Show only rule failures, so that share links stay on the screen.")
]


@command(app)
async def dev(
    files: Files,
    *,
    settings: Settings = None,
    seed: Seed = None,
    fuel_limit: FuelLimit = None,
    fresh: Fresh = False,
    prune: Prune = False,
    gateway: DevGateway = None,
    port: Port = None,
    everything: Everything = False,
    quiet: Quiet = False,
    share: Share = False,
    output: OutputOption = Output.table,
) -> None:
    """Activate rules each time their files are saved, and show the world's events and prints until Ctrl-C.

    Each save is built, checked, published, approved and applied. If a save has an error, the last working rules stay
    active. A world that this command starts stops when the command exits, and resumes on the next run. Repeated events
    are counted and summarized every ten seconds.

    --fuel-limit also changes an existing development world, and upgrades its protocol version if necessary.

    Keys: space pauses and resumes the world, s runs one step, and + and - change the speed.

    Examples:
        agentworld dev lake.py
        agentworld dev town.py --set TAX=20 --fresh
    """
    genesis = genesis_fields(seed, fuel_limit)
    parameters = parse_parameters(files, settings)
    sources = [WatchedFile(file, parameters.get(file)) for file in files]
    world_dir = dev_world_dir(files[0])
    target = await choose_target(files, gateway, port=port, fresh=fresh)
    if target.notice:
        print_message(output, {"notice": target.notice}, target.notice)
    if fresh and world_dir.exists():
        clear_world(world_dir)
    async with contextlib.AsyncExitStack() as stack:
        world_task: asyncio.Task[None] | None = None
        if target.gateway is not None:
            address = target.gateway
        else:
            flags = [flag for flag, is_set in (("--all", everything), ("--quiet", quiet), ("--share", share)) if is_set]
            options = [*(f"--set={setting}" for setting in settings or []), *flags]
            own_world = _run_dev_world(world_dir, files, options, output, genesis, port=target.port)
            address, world_task = await stack.enter_async_context(own_world)
        session = await stack.enter_async_context(
            open_session(address, output, seed=seed, fuel_limit=fuel_limit, own_dir=world_dir, is_named=target.is_named)
        )
        await _announce_world(address, output, share=share, was_running=world_task is None, quiet=quiet)
        stack.callback(session.flush_repeat_counts)
        jobs = [
            session.watch(sources, prune=prune),
            session.print_events(everything=everything or output is Output.json, quiet=quiet),
            session.prints.show(everything=everything or output is Output.json, quiet=quiet),
            session.print_repeat_counts(),
            session.fuel.warn(),
        ]
        if output is not Output.json:
            jobs.append(handle_time_keys(address, world_outlives=not world_task))
            if share:
                jobs.append(print_share_links(address, sources))
        await _run_until_stopped(jobs, world_task)
    if world_task is None:
        print_message(output, {"gateway": address}, f"the world at {address} keeps running with the active rules")


async def _run_until_stopped(jobs: Sequence[Coroutine[Any, Any, Any]], world_task: asyncio.Task[None] | None) -> None:
    """Run ``jobs`` concurrently until SIGTERM or SIGINT arrives, a job ends, or the world stops.

    The remaining jobs are then cancelled. If a job failed, its exception is raised.
    """
    interrupted = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, interrupted.set)
    tasks = [asyncio.create_task(job) for job in (*jobs, interrupted.wait())]
    try:
        await asyncio.wait([*tasks, *([world_task] if world_task else [])], return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result


async def _announce_world(gateway: str, output: Output, *, share: bool, was_running: bool, quiet: bool) -> None:
    """Share the world if requested. If this command has not started it, say which world is about to be changed."""
    if (world_dir := world_dir_for_gateway(gateway)) is None:
        return
    if share:
        links = await share_world(world_dir)
        if output is Output.json:
            print_json(links.document)
    if was_running and (world := local_world(world_dir)) is not None:
        message = f"deploying to the running world {world.name} at {gateway}, which stores its data in {world_dir}"
        if not quiet and (state := await world_state_for_gateway(gateway)) and (link := web_link(state)):
            message += f"\nopen the web UI: {link}"
        print_message(output, {"world": world.name, "gateway": gateway, "data": str(world_dir)}, message)


@contextlib.asynccontextmanager
async def _turn_to_start(directory: Path) -> AsyncIterator[None]:
    """Wait until no other development world is starting. Two that start together would find the same port free.

    A world can take long to load, so the wait ends after START_TURN_SECONDS even without a turn.
    """
    descriptor, deadline = os.open(directory, os.O_RDONLY), time.monotonic() + START_TURN_SECONDS
    try:
        while time.monotonic() < deadline:
            with contextlib.suppress(BlockingIOError):
                lock_file(descriptor, wait=False)
                break
            await asyncio.sleep(POLL_SECONDS)
        yield
    finally:
        os.close(descriptor)


def _prepare(world_dir: Path) -> None:
    try:
        WorldDir(world_dir).prepare()
    except InvalidField as error:  # it names the option --data, which this command does not have
        remedy = "set XDG_DATA_HOME to a writable directory, under which development worlds are stored"
        raise InvalidField(error.message, field=str(world_dir), remedy=remedy) from error


@contextlib.asynccontextmanager
async def _run_dev_world(
    world_dir: Path,
    files: Sequence[Path],
    options: Sequence[str],
    output: Output,
    genesis: Mapping[str, Any],
    *,
    port: int | None = None,
) -> AsyncIterator[tuple[str, asyncio.Task[None]]]:
    """Run the dev world in this process, creating it if needed, and yield its gateway URL and supervisor task.

    ``genesis`` has the fields of ``spec.genesis`` for a new world. On exit, stop the world and print the command that
    resumes it, including the command-line ``options``.
    """
    check_sqlite_version()
    name = dev_world_name(files[0])
    existing = local_world(world_dir)
    spec = {"gateway": {"replicas": 0}, **({"genesis": genesis} if genesis else {})}
    reading = minimal_manifests(name, **spec) if existing is None else ManifestSet((), ())
    _prepare(world_dir)
    log_to_file(world_dir / "supervisor.log")
    raise_open_file_limit()
    for notice in migration_notices(world_dir):
        print_message(output, {"notice": notice}, notice)
    message = f"starting world {name}; it runs until Ctrl-C and stores its data in {world_dir}"
    print_message(output, {"world": name, "data": str(world_dir)}, message)
    starting = contextlib.AsyncExitStack()
    await starting.enter_async_context(_turn_to_start(world_dir.parent))
    if port is None and not is_free(last_port(world_dir, name) or GATEWAY_PORT):
        port = 0

    def announce_takeover(state: WorldState) -> None:
        if note := find_takeover_note(state):
            for signal_number in (signal.SIGTERM, signal.SIGINT):
                asyncio.get_running_loop().add_signal_handler(signal_number, supervisor.interrupt)
            print_message(output, {"notice": note}, note)

    supervisor = Supervisor(world_dir, port=port, on_state=announce_takeover)
    supervisor_task = asyncio.create_task(
        supervisor.run(
            reading.manifests, ready=lambda _applied: record_world(world_dir, str(files[0].resolve().parent))
        )
    )
    try:
        async with starting:
            while not supervisor.state.is_up and not supervisor_task.done():
                if supervisor.state.blocker:
                    raise NotAvailable(f"the world cannot start: {supervisor.state.blocker}")
                await asyncio.sleep(POLL_SECONDS)
        if supervisor_task.done():
            await supervisor_task
            raise NotAvailable("the world was stopped during startup")
        gateway = supervisor.state.gateway
        print_message(output, {"gateway": gateway}, f"open the web UI: {web_link(supervisor.state) or gateway}")
        yield gateway, supervisor_task
    finally:
        supervisor.stop()
        await supervisor_task
        if problem := supervisor.backup_problem:
            print_message(output, {"notice": problem}, describe_kept_data(problem))
        resume_command = shlex.join(["agentworld", "dev", *map(str, files), *options])
        message = (
            f"world {name} has stopped; to resume: {resume_command}\n"
            f"to run it in the background: agentworld up --detach {world_arguments(world_dir)}"
        )
        print_message(output, {"world": name, "stopped": True}, message)
    if supervisor.has_failed_to_back_up:
        raise typer.Exit(FAILED)


async def print_share_links(gateway: str, sources: Sequence[WatchedFile]) -> None:
    """Print the links after the first builds, and then wait until cancelled."""
    while True:
        await asyncio.sleep(POLL_SECONDS)
        if all(source.was_tried for source in sources) and (state := await world_state_for_gateway(gateway)):
            break
    has_secrets = any(source.may_have_secrets for source in sources)
    print_links(replace(state, may_have_secrets=has_secrets or state.may_have_secrets))
    await asyncio.Event().wait()
