"""Command ``dev``: rules that are in force a moment after each save."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import json
import math
import os
import shlex
import signal
import time
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from agentworld_client.agent import ConnectedAgent
from agentworld_client.description import actions_of, described_by, example
from agentworld_client.errors import GatewayUnreachable
from agentworld_client.events import Event
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance import Governor, read_record
from agentworld_client.module_versions import find_free_version
from agentworld_client.submit import Agent
from agentworld_client.util.os_errors import raise_open_file_limit
from agentworld_core.errors import (
    AgentWorldError,
    InvalidField,
    NotAvailable,
    NotFound,
    TimedOut,
    Unauthorized,
)
from agentworld_core.ids import id_like
from agentworld_core.world.actions import EXAMPLES
from agentworld_core.world.events import AGENT_MOVED
from agentworld_core.world.modules.apply import ACTION_TAKEN
from agentworld_core.world.modules.manifest import POST_EVENT, parse_manifest
from agentworld_core.world.modules.sandbox import initial_state
from agentworld_core.world.modules.state_records import ActiveRecord, ModuleStateRecord, RegistryRecord
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_node.cli.app import app, command
from agentworld_node.cli.event_lines import is_failure, told, trouble_of
from agentworld_node.cli.formats import Output, print_json
from agentworld_node.cli.governance_keys import governance_signers
from agentworld_node.cli.leftovers import DEV_AGENT_PREFIX, OtherModule, find_other_modules, find_unused_tables
from agentworld_node.cli.local_worlds import (
    default_base,
    folder_behind,
    local_world,
    local_worlds,
    port_here,
    remember,
    words_for,
)
from agentworld_node.cli.log_throttle import Repeats
from agentworld_node.cli.module_files import ModuleFile, needed_files, parameters_of, read_module
from agentworld_node.cli.options import DEFAULT_GATEWAY, OutputOption, Settings, Share
from agentworld_node.cli.output import console, print_error
from agentworld_node.cli.script_hints import example_of, start_of
from agentworld_node.cli.sharing import invite
from agentworld_node.cli.suggestions import format_command
from agentworld_node.cli.supervision import clear_world, log_to, migration_notices
from agentworld_node.cli.time_keys import follow_keys
from agentworld_node.cli.world_choice import small_world
from agentworld_node.supervisor.file_watcher import Saves
from agentworld_node.supervisor.lockfile import is_running
from agentworld_node.supervisor.manifests import Reading
from agentworld_node.supervisor.processes import is_free
from agentworld_node.supervisor.supervisor import Supervisor
from agentworld_node.supervisor.world_dir import WorldFolder, last_port
from agentworld_node.util.interpreter import check_interpreter

LOOK_SECONDS = 0.1
PATIENCE_SECONDS = 60.0
OWN_WORLDS = ".dev"  # no world has a name with a dot, so none lies there
GATEWAY_PORT = 8080
STALE_BASE = "stale_base"
FEW = 3
"""So many events of a kind are shown in each pause: enough for somebody who tries a rule by hand."""

_UNTOLD = ("step.", "nonces.", "artifact.", "proposal.", "manifest.", "module.")
_TOLD = ("module.emitted", "module.call_failed")


@command(app)
async def dev(
    files: Annotated[
        list[Path],
        typer.Argument(metavar="FILE…", help="Rules in Python, or modules with their manifests beside them."),
    ],
    *,
    settings: Settings = None,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Begin again: delete the past of the world that this command made.")
    ] = False,
    prune: Annotated[
        bool, typer.Option("--prune", help="Deactivate modules that dev activated earlier and that have no FILE now.")
    ] = False,
    gateway: Annotated[
        str | None,
        typer.Option(
            "--gateway",
            "-g",
            envvar="AGENTWORLD_GATEWAY",
            metavar="URL",
            help="Gateway of a world on this machine; default: the one on port 8080, else a world of its own.",
        ),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Show all that happens, each time, also who moves where.")
    ] = False,
    quiet: Annotated[
        bool, typer.Option("--quiet", help="Of what happens, show only where rules fail, so that links stay in sight.")
    ] = False,
    share: Share = False,
    output: OutputOption = Output.table,
) -> None:
    """Put rules into force at each save, and show what they do, until Ctrl-C.

    A save is built, checked, published, approved and applied. When something is wrong with it, the last good rules stay
    in force. A world that this command starts ends with it, and goes on where it was the next time. What happens again
    and again is counted, and said every ten seconds. Space pauses the world and lets it go on, s makes one step, and
    + and - change its speed.
    """
    parameters = parameters_of(files, settings)
    sources = [_Source(file, parameters.get(file)) for file in files]
    folder = own_folder(files[0])
    address = gateway or running_gateway(folder)
    if fresh:
        _begin_again(folder, address)
    async with contextlib.AsyncExitStack() as stack:
        world: asyncio.Task[None] | None = None
        if address is None:
            flags = [flag for flag, given in (("--all", everything), ("--quiet", quiet), ("--share", share)) if given]
            options = [*(f"--set={one}" for one in settings or []), *flags]
            own = await stack.enter_async_context(_own_world(folder, files, options, output))
            address, world = own[0], own[1]
        workshop = await stack.enter_async_context(_workshop(address, _name_of(files[0]), output))
        if share and (behind := folder_behind(address)):
            links = await invite(behind)
            if output is Output.json:
                print_json(links.document)
            else:
                links.show()
        stack.callback(workshop.begin_again)
        works = [
            workshop.watch(sources, prune=prune),
            workshop.tell(everything=everything or output is Output.json, quiet=quiet),
            workshop.tell_repeats(),
        ]
        if output is not Output.json:
            works.append(follow_keys(address, stays=not world))
        await _until_ended(works, world)
    if world is None:
        _say(output, {"gateway": address}, f"the world at {address} goes on, with the rules that are in force")


async def _until_ended(works: Sequence[Coroutine[Any, Any, Any]], world: asyncio.Task[None] | None) -> None:
    """Does works until a signal comes, or one of them or the world ends; raises what a work has raised."""
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    tasks = [asyncio.create_task(work) for work in (*works, ended.wait())]
    try:
        await asyncio.wait([*tasks, *([world] if world else [])], return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result


def own_folder(file: Path) -> Path:
    """Returns where the world lies that is made for a file: another one for each, and the same each time."""
    path = file.resolve()
    return default_base() / OWN_WORLDS / f"{_name_of(path)}-{hashlib.sha256(os.fsencode(path)).hexdigest()[:8]}"


def running_gateway(own: Path) -> str | None:
    """Returns the gateway of the world that rules are for when none is named; None where one has to be started.

    It is the file's own, or else the one that all other commands mean when none is named.
    """
    running = [world for world in local_worlds() if world.running]
    for world in running:
        if world.folder == own:
            return world.gateway
    default_port = port_here(DEFAULT_GATEWAY)
    return next((world.gateway for world in running if port_here(world.gateway) == default_port), None)


def _name_of(file: Path) -> str:
    return id_like(file.stem)[:40].rstrip("-") or "rules"


def _begin_again(folder: Path, gateway: str | None) -> None:
    """Deletes the past of the world that was made for a file; InvalidField when the rules are for another world."""
    if gateway is not None:
        remedy = "end the other `agentworld dev` first" if is_running(folder) else "leave --fresh out"
        raise InvalidField(f"the rules are for the world at {gateway}, which runs", field="--fresh", remedy=remedy)
    if folder.exists():
        clear_world(folder)


@contextlib.asynccontextmanager
async def _own_world(
    folder: Path, files: Sequence[Path], options: Sequence[str], output: Output
) -> AsyncIterator[tuple[str, asyncio.Task[None]]]:
    """Runs the world that lies in a folder, or a new one; yields its gateway and the task that ends when it stops.

    ``options`` are those of the command that it names in the end, to go on with.
    """
    check_interpreter()
    name = _name_of(files[0])
    known = local_world(folder)
    reading = small_world(name, gateway={"replicas": 0}) if known is None else Reading((), ())
    WorldFolder(folder).prepare()
    log_to(folder / "supervisor.log")
    raise_open_file_limit()
    port = None if is_free(last_port(folder, name) or GATEWAY_PORT) else 0
    supervisor = Supervisor(folder, port=port)
    for notice in migration_notices(folder):
        _say(output, {"notice": notice}, notice)
    says = f"starting the world {name}; it runs until Ctrl-C, and what happens in it is kept in {folder}"
    _say(output, {"world": name, "data": str(folder)}, says)
    running = asyncio.create_task(
        supervisor.run(reading.given, ready=lambda _applied: remember(folder, str(files[0].resolve().parent)))
    )
    try:
        while not supervisor.state.runs and not running.done():
            if supervisor.state.obstacle:
                raise NotAvailable(f"the world does not run: {supervisor.state.obstacle}")
            await asyncio.sleep(LOOK_SECONDS)
        if running.done():
            await running
            raise NotAvailable("the world was stopped while it started")
        gateway = supervisor.state.gateway
        _say(output, {"gateway": gateway}, f"see the world in a browser: {gateway}")
        yield gateway, running
    finally:
        supervisor.stop()
        await running
        again = shlex.join(["agentworld", "dev", *map(str, files), *options])
        says = f"the world {name} has stopped; go on where it was: {again}\nkeep it running: agentworld up --detach"
        _say(output, {"world": name, "stopped": True}, f"{says} {words_for(folder)}")


@contextlib.asynccontextmanager
async def _workshop(gateway: str, name: str, output: Output) -> AsyncIterator[_Workshop]:
    """Yields what changes the rules of a world; refuses one that a single key of this machine cannot change."""
    async with GatewayClient(gateway) as client:
        genesis, directory = await client.genesis(), await client.directory()
        alone = "leave --gateway out for a world of your own"
        if folder_behind(gateway) is None:
            says = "the governance key of the world there is not on this machine"
            remedy = f"{alone}, or propose the change: agentworld module publish"
            raise Unauthorized(says, field="--gateway", value=gateway, remedy=remedy)
        if directory.governance_threshold > 1:
            says = f"{directory.governance_threshold} governance keys must sign each change of this world"
            remedy = f"{alone}, or propose the change: agentworld module publish"
            raise Unauthorized(says, field="--gateway", value=gateway, remedy=remedy)
        client.patience = PATIENCE_SECONDS  # a slow machine needs some time to check code
        signer = governance_signers([], gateway, directory)[0]
        agents = [
            Agent(signer, world_id=genesis.world_id, actor_id=f"{DEV_AGENT_PREFIX}{name}{part}")
            for part in ("", "-second")  # who approves a proposal is not who made it
        ]
        for agent in agents:
            await ConnectedAgent(client, agent).register()
        yield _Workshop(client, gateway, agents, output)


class _Source:
    """A file that is edited, and the version of its module that is in force."""

    def __init__(self, file: Path, parameters: Mapping[str, object] | None):
        if not file.is_file():
            remedy = f"give its path, or go to its folder; this is {Path.cwd()}"
            raise NotFound("there is no such file", field="FILE", value=file, remedy=remedy)
        self.file = file
        self.parameters = parameters
        self.saves = Saves(file, needed_files)
        self.was_tried = False
        self.module_id = ""
        self.in_force = ""
        self.start: str | None = None


class _Workshop:
    """Brings what is saved into force, and tells what comes of it."""

    def __init__(self, client: GatewayClient, gateway: str, agents: Sequence[Agent], output: Output):
        self._client = client
        self._gateway = gateway
        self._governor = Governor(client, agents[0])
        self._approver = agents[1]
        self._ours = [agent.actor_id for agent in agents]
        self._output = output
        self._suggested: set[str] = set()
        self._repeats: Repeats[Text] = Repeats()
        self._checked_ids: set[str] | None = None
        self._reported_tables: set[tuple[str, str]] = set()

    async def watch(self, sources: Sequence[_Source], *, prune: bool) -> None:
        """Brings each save into force, for ever."""
        while True:
            await self.take_saves(sources, prune=prune)
            await asyncio.sleep(LOOK_SECONDS)

    async def take_saves(self, sources: Sequence[_Source], *, prune: bool) -> None:
        """Activate the files that were saved since the last call, and report active modules that have no file."""
        for source in sources:
            if source.saves.look():
                await self._take(source)
                source.was_tried = True
            elif source.saves.has_gone:
                says = f"{source.file} is gone or empty; its rules stay active until it has new ones"
                _say(self._output, {"file": str(source.file), "gone": True}, says)
                source.was_tried = True
        module_ids = {source.module_id for source in sources}
        if module_ids == self._checked_ids or not all(source.was_tried for source in sources):
            return
        self._checked_ids = module_ids
        # A file with an error provides no module yet. Pruning then would deactivate its last good rules.
        may_prune = prune and all(source.module_id for source in sources)
        try:
            for module in await find_other_modules(self._client, module_ids):
                await self._handle_other_module(module, prune=may_prune)
        except AgentWorldError as error:
            if _is_transient(error):
                self._checked_ids = None
            print_error(error, self._output)

    async def _handle_other_module(self, module: OtherModule, *, prune: bool) -> None:
        """Report or deactivate a module without a file. It may belong to a second ``dev``, so that needs --prune."""
        name, document = f"{module.module_id} {module.version}", dataclasses.asdict(module)
        if module.from_dev and prune:
            await self._governor.deactivate(module.module_id, reason="agentworld dev --prune", approver=self._approver)
            _say(self._output, {"deactivated": document}, f"{name} is deactivated; its state and rows stay")
            return
        if module.from_dev:
            remedy = "to deactivate it, run dev again with --prune"
        else:
            words = ("module", "deactivate", module.module_id, "--reason", "unused")
            remedy = f"to deactivate it: {format_command(*words, gateway=self._gateway)}"
        message = f"{name} is still active, but was not built from these files; {remedy}"
        _say(self._output, {"other_module": document}, Text(message, "yellow" if module.from_dev else "dim"))

    async def _report_unused_tables(self, module_id: str, module: ModuleFile) -> None:
        for table, count in (await find_unused_tables(self._client, module)).items():
            if (module_id, table) not in self._reported_tables:
                self._reported_tables.add((module_id, table))
                message = f"{module_id} no longer uses the table {table}, which still has {count} rows"
                remedy = "if you renamed it, move the rows with a @migration"
                document = {"module_id": module_id, "unused_table": table, "rows": count}
                _say(self._output, document, Text(f"{message}; {remedy}", "yellow"))

    async def tell(self, *, everything: bool, quiet: bool) -> None:
        """Shows what happens in the world, but for the steps of governance, for ever.

        Unless it is ``everything``, moves are left out, and of what is said again and again only the first is shown.
        Where it is ``quiet``, all but failures of rules is left out.
        """
        async for block in self._client.events(patience=math.inf):
            for event in filter(is_failure if quiet else None, block["events"]):
                line = Text.assemble((f"{block['height']}  ", "bold"), told(event))
                if self._is_told(event) and (everything or self._is_news(event, line)):
                    _say(self._output, event, line)

    def _is_news(self, event: Mapping[str, Any], line: Text) -> bool:
        if event["kind"] == AGENT_MOVED:
            return False
        taken = event["kind"] == ACTION_TAKEN and f"did {event['payload']['kind']}"
        what = trouble_of(event) or taken or Event.from_json(event).name
        return self._repeats.is_shown(what, line, now=time.monotonic(), few=1 if is_failure(event) else FEW)

    async def tell_repeats(self) -> None:
        """Shows now and then how often something has happened, for ever."""
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            self._say_repeats(self._repeats.due(time.monotonic()))

    def begin_again(self) -> None:
        """Shows how often things have happened, and counts them from one again."""
        self._say_repeats(self._repeats.end())

    def _say_repeats(self, found: Sequence[tuple[Text, int]]) -> None:
        for line, count in found:
            console.print(Text.assemble(line, (f"  ({count} times so far)", "bold")))

    def _is_told(self, event: Mapping[str, Any]) -> bool:
        is_ours = event["payload"].get("actor_id") in self._ours
        return not is_ours and (event["kind"] in _TOLD or not event["kind"].startswith(_UNTOLD))

    async def _take(self, source: _Source) -> None:
        began = time.monotonic()
        try:
            module = await asyncio.to_thread(read_module, source.file, parameters=source.parameters)
            version, height = await self._enact(module)
        except AgentWorldError as error:
            if _is_transient(error):
                source.saves.again()
            print_error(error, self._output)
            if source.in_force and self._output is not Output.json:
                console.print(f"{source.in_force} stays in force", style="dim")
            return
        module_id = source.module_id = str(module.manifest["module_id"])
        is_first = not source.in_force
        source.in_force = f"{module_id} {version}"
        seconds = round(time.monotonic() - began, 1)
        says = f"{source.in_force} is in force"
        if height is not None:
            says += f" since height {height} ({seconds} s)"
        self.begin_again()
        found = {"module_id": module_id, "version": version, "height": height, "seconds": seconds}
        _say(self._output, found, Text(says, "green"))
        try:
            await self._report_unused_tables(module_id, module)
            await self._report_kept_state(source, module)
        except AgentWorldError as error:
            if _is_transient(error):
                source.saves.again()  # the next attempt finds the module active, and repeats only these checks
            print_error(error, self._output)
        if self._output is Output.json:
            return
        if is_first and (first := _example(module)) and first[0] not in self._suggested:
            self._suggested.add(first[0])
            console.print(f"try it: {format_command('submit', *first, gateway=self._gateway)}", markup=False)

    async def _report_kept_state(self, source: _Source, module: ModuleFile) -> None:
        """Tell the user that a changed ``start`` does not replace the state that the module already has."""
        start = start_of(module.script)
        if self._output is Output.json or start == source.start:
            return
        kept = await read_record(self._client, ModuleStateRecord, source.module_id)
        if kept is not None and kept.state != initial_state(module.code):
            console.print(f"{source.module_id} goes on with the state that it has; --fresh begins again", style="dim")
        source.start = start

    async def _enact(self, module: ModuleFile) -> tuple[str, int | None]:
        """Returns the version that is in force now, and since which height unless it was before."""
        manifest = module.manifest
        module_id, version = str(manifest["module_id"]), str(manifest["version"])
        active = await read_record(self._client, ActiveRecord, module_id)
        if active is not None:
            registered = await read_record(self._client, RegistryRecord, module_id, active.version)
            if registered is not None and registered.manifest == {**manifest, "version": active.version}:
                return active.version, None
        if await read_record(self._client, RegistryRecord, module_id, version) is not None:
            version = await find_free_version(self._client, module_id, version if active is None else active.version)
        manifest = {**manifest, "version": version}
        return version, await self._governor.enact(module.code, manifest, approver=self._approver)


def _is_transient(error: AgentWorldError) -> bool:
    """Return whether the world was slow or was changed concurrently, so that the same step may succeed later."""
    return isinstance(error, TimedOut | GatewayUnreachable) or error.code == STALE_BASE


def _example(module: ModuleFile) -> tuple[str, str] | None:
    """Returns an action that a module is called for, as kind and payload."""
    found = example_of(module.script)
    if found is None:
        manifest = parse_manifest(module.manifest)
        subscriptions, schemas = (
            manifest.subscriptions,
            actions_of(described_by([(manifest, module.code)], MAX_PROTOCOL_VERSION)),
        )
        kinds = [kind for item in subscriptions if item.stage != POST_EVENT for kind in item.kinds if "*" not in kind]
        if not kinds:
            return None
        found = kinds[0], example(schemas.get(kinds[0], {}))
    action_kind, payload = found
    return action_kind, EXAMPLES.get(action_kind) or json.dumps(payload)


def _say(output: Output, document: Any, text: str | Text) -> None:
    """Prints a document for programs, or a sentence for people."""
    if output is Output.json:
        print_json(document)
    else:
        console.print(text, markup=False)
