"""The ``agentworld dev`` command: hot reloading of rules.

The command chooses a world, and runs a reload session (``cli.dev.session``) against it. If no suitable world is
running, it starts a dev world, whose directory is derived from the path of the first file.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shlex
import signal
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.util.os_errors import raise_open_file_limit
from agentworld_core.errors import (
    InvalidField,
    NotAvailable,
)
from agentworld_core.ids import id_like
from agentworld_node.cli.app import app, command
from agentworld_node.cli.dev.session import POLL_SECONDS, WatchedFile, open_session, print_message
from agentworld_node.cli.dev.time_keys import handle_time_keys
from agentworld_node.cli.formats import Output, print_json
from agentworld_node.cli.genesis_options import FuelLimit, Seed, genesis_fields
from agentworld_node.cli.local.sharing import share_world
from agentworld_node.cli.local.supervision import clear_world, log_to_file, migration_notices
from agentworld_node.cli.local.world_choice import minimal_manifests
from agentworld_node.cli.local_worlds import (
    default_base_dir,
    local_world,
    local_worlds,
    loopback_port,
    record_world,
    world_arguments,
    world_dir_for_gateway,
)
from agentworld_node.cli.options import DEFAULT_GATEWAY, OutputOption, Settings, Share
from agentworld_node.module_files import parse_parameters
from agentworld_node.supervisor.lockfile import is_running
from agentworld_node.supervisor.manifests import ManifestSet
from agentworld_node.supervisor.ports import is_free
from agentworld_node.supervisor.supervisor import Supervisor
from agentworld_node.supervisor.world_dir import WorldDir, last_port
from agentworld_node.util.interpreter import check_interpreter

DEV_WORLDS_DIR = ".dev"  # A world name cannot contain a dot, so this cannot collide with a world.
GATEWAY_PORT = 8080


@command(app)
async def dev(
    files: Annotated[
        list[Path],
        typer.Argument(metavar="FILE…", help="Python rules, or WebAssembly modules with their manifests next to them."),
    ],
    *,
    settings: Settings = None,
    seed: Seed = None,
    fuel_limit: FuelLimit = None,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Start over: delete the history of the world that this command created.")
    ] = False,
    prune: Annotated[
        bool,
        typer.Option(
            "--prune", help="Deactivate modules that dev activated earlier and that no FILE defines any more."
        ),
    ] = False,
    gateway: Annotated[
        str | None,
        typer.Option(
            "--gateway",
            "-g",
            envvar="AGENTWORLD_GATEWAY",
            metavar="URL",
            help="Gateway of a world on this machine. Default:"
            " the world on port 8080, or else a dedicated development world.",
        ),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Show every event, including repeated events and agent moves.")
    ] = False,
    quiet: Annotated[
        bool, typer.Option("--quiet", help="Show only rule failures, so that share links stay on the screen.")
    ] = False,
    share: Share = False,
    output: OutputOption = Output.table,
) -> None:
    """Activate rules each time their files are saved, and show the world's events until Ctrl-C.

    Each save is built, checked, published, approved and applied. If a save has an error, the last working rules stay
    active. A world that this command starts stops when the command exits, and resumes on the next run. Repeated events
    are counted and summarized every ten seconds.

    Keys: space pauses and resumes the world, s runs one step, and + and - change the speed.

    Examples:
        agentworld dev lake.py
        agentworld dev town.py --set TAX=20 --fresh
    """
    genesis = genesis_fields(seed, fuel_limit)
    parameters = parse_parameters(files, settings)
    sources = [WatchedFile(file, parameters.get(file)) for file in files]
    world_dir = dev_world_dir(files[0])
    address = gateway or running_gateway(world_dir)
    if fresh:
        _reset_dev_world(world_dir, address)
    async with contextlib.AsyncExitStack() as stack:
        world_task: asyncio.Task[None] | None = None
        if address is None:
            flags = [flag for flag, is_set in (("--all", everything), ("--quiet", quiet), ("--share", share)) if is_set]
            options = [*(f"--set={setting}" for setting in settings or []), *flags]
            started = await stack.enter_async_context(_run_dev_world(world_dir, files, options, output, genesis))
            address, world_task = started[0], started[1]
        session = await stack.enter_async_context(open_session(address, output, seed=seed, fuel_limit=fuel_limit))
        if share and (shared_dir := world_dir_for_gateway(address)):
            links = await share_world(shared_dir)
            if output is Output.json:
                print_json(links.document)
            else:
                links.show()
        stack.callback(session.flush_repeat_counts)
        jobs = [
            session.watch(sources, prune=prune),
            session.print_events(everything=everything or output is Output.json, quiet=quiet),
            session.print_repeat_counts(),
        ]
        if output is not Output.json:
            jobs.append(handle_time_keys(address, world_outlives=not world_task))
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


def dev_world_dir(file: Path) -> Path:
    """Return the directory of the dev world for a rules file.

    It is unique to the file's path and stable across runs.
    """
    path = file.resolve()
    return (
        default_base_dir()
        / DEV_WORLDS_DIR
        / f"{_world_name_for(path)}-{hashlib.sha256(os.fsencode(path)).hexdigest()[:8]}"
    )


def running_gateway(dev_dir: Path) -> str | None:
    """Return the gateway of the running world to use without ``--gateway``, or None if one must be started.

    The dev world in ``dev_dir`` takes precedence over the world on the default port.
    """
    running = [world for world in local_worlds() if world.running]
    for world in running:
        if world.folder == dev_dir:
            return world.gateway
    default_port = loopback_port(DEFAULT_GATEWAY)
    return next((world.gateway for world in running if loopback_port(world.gateway) == default_port), None)


def _world_name_for(file: Path) -> str:
    """Derive a valid world name from the name of a rules file."""
    return id_like(file.stem)[:40].rstrip("-") or "rules"


def _reset_dev_world(world_dir: Path, gateway: str | None) -> None:
    """Delete the blocks and keys of the dev world, for ``--fresh``.

    Raises InvalidField if ``gateway`` is set, which means that the command targets a running world.
    """
    if gateway is not None:
        remedy = "stop the other `agentworld dev` first" if is_running(world_dir) else "omit --fresh"
        raise InvalidField(f"cannot reset the world at {gateway} because it is running", field="--fresh", remedy=remedy)
    if world_dir.exists():
        clear_world(world_dir)


@contextlib.asynccontextmanager
async def _run_dev_world(
    world_dir: Path, files: Sequence[Path], options: Sequence[str], output: Output, genesis: Mapping[str, Any]
) -> AsyncIterator[tuple[str, asyncio.Task[None]]]:
    """Run the dev world in this process, creating it if needed, and yield its gateway URL and supervisor task.

    ``genesis`` has the fields of ``spec.genesis`` for a new world. On exit, stop the world and print the command that
    resumes it, including the command-line ``options``.
    """
    check_interpreter()
    name = _world_name_for(files[0])
    existing = local_world(world_dir)
    spec = {"gateway": {"replicas": 0}, **({"genesis": genesis} if genesis else {})}
    reading = minimal_manifests(name, **spec) if existing is None else ManifestSet((), ())
    WorldDir(world_dir).prepare()
    log_to_file(world_dir / "supervisor.log")
    raise_open_file_limit()
    port = None if is_free(last_port(world_dir, name) or GATEWAY_PORT) else 0
    supervisor = Supervisor(world_dir, port=port)
    for notice in migration_notices(world_dir):
        print_message(output, {"notice": notice}, notice)
    message = f"starting world {name}; it runs until Ctrl-C and stores its data in {world_dir}"
    print_message(output, {"world": name, "data": str(world_dir)}, message)
    supervisor_task = asyncio.create_task(
        supervisor.run(
            reading.manifests, ready=lambda _applied: record_world(world_dir, str(files[0].resolve().parent))
        )
    )
    try:
        while not supervisor.state.is_up and not supervisor_task.done():
            if supervisor.state.blocker:
                raise NotAvailable(f"the world cannot start: {supervisor.state.blocker}")
            await asyncio.sleep(POLL_SECONDS)
        if supervisor_task.done():
            await supervisor_task
            raise NotAvailable("the world was stopped during startup")
        gateway = supervisor.state.gateway
        print_message(output, {"gateway": gateway}, f"open the web UI: {gateway}")
        yield gateway, supervisor_task
    finally:
        supervisor.stop()
        await supervisor_task
        resume_command = shlex.join(["agentworld", "dev", *map(str, files), *options])
        message = (
            f"world {name} has stopped; to resume: {resume_command}\n"
            f"to run it in the background: agentworld up --detach {world_arguments(world_dir)}"
        )
        print_message(output, {"world": name, "stopped": True}, message)
