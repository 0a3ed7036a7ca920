"""Commands that run and keep worlds on this machine: ``up``, ``apply``, ``down``, ``init``, ``list`` and ``reset``."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import io
import logging
import logging.handlers
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, TextIO
from urllib.parse import urlsplit

import typer
import yaml
from rich.markup import escape

from agentworld_client.util.extras import native_notice
from agentworld_client.util.files import write_whole
from agentworld_client.util.os_errors import LoopErrors, raise_open_files
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.ids import check_id
from agentworld_core.manifests.resources import GROUP, World
from agentworld_node.cli.app import DEFAULT_GATEWAY, FAILED, Answer, Data, OutputOption, app, command
from agentworld_node.cli.commands.share import Share, invite, usual_wish
from agentworld_node.cli.local_worlds import (
    DATA_VARIABLE,
    LocalWorld,
    default_base,
    default_folder,
    local_world,
    local_worlds,
    named_folder,
    only_running,
    project_of,
    remember,
    words_for,
)
from agentworld_node.cli.output import Output, console, errors, print_pairs, print_rows
from agentworld_node.cli.registry import print_line
from agentworld_node.cli.world_view import JsonView, LiveView, PlainView, print_links, watching
from agentworld_node.config_files import read_settings
from agentworld_node.storage.format_v1 import is_former, migration_notice
from agentworld_node.supervisor.client import ControlClient, stop_world, until_running, until_settled
from agentworld_node.supervisor.desired import Applied, Outcome, check_installed
from agentworld_node.supervisor.lockfile import Lock, is_running, running_supervisor
from agentworld_node.supervisor.manifests import Reading, parse_documents, read_manifests
from agentworld_node.supervisor.processes import last_line
from agentworld_node.supervisor.status import WorldState
from agentworld_node.supervisor.supervisor import OUT, Supervisor
from agentworld_node.supervisor.world_dir import WorldFolder
from agentworld_node.util.input_files import STANDARD_INPUT, read_file
from agentworld_node.util.interpreter import check_interpreter
from agentworld_node.util.logs import LogFormatter

log = logging.getLogger(__name__)

LOG_BYTES = 8 * 1024 * 1024
DEFAULT_NAME = "aurora"
KEY_FILE = "ada.pem"
FILE = "world.yaml"
TEMPLATE = """\
# A world of one validator. `agentworld up` in this folder runs it; `agentworld apply` changes it while it runs.
# `kubectl apply -f world.yaml` runs the same on Kubernetes.
apiVersion: agentworld.dev/v1alpha1
kind: World
metadata: {{name: {name}}}
spec:
  validators: {{replicas: 1}}  # with 4, one may fail or lie, and the world goes on
---
# The key that the validator signs with.
apiVersion: agentworld.dev/v1alpha1
kind: MembershipKey
metadata: {{name: {name}-0-signing}}
spec:
  world: {name}
  purpose: Validator
  validator: {name}-0
  generation: 1  # edit it to 2 and apply again to replace the key by a new one
"""

_FILES = typer.Option(
    "--file",
    "--filename",
    "-f",
    metavar="FILE",
    help="A manifest, a folder of them, or - for standard input; may be repeated.",
)
Port = Annotated[
    int | None,
    typer.Option(
        "--port", "-p", min=0, max=65535,
        help="Port of the gateway; 0: any free one. Default: as before; at first the World's service port, 8080.",
    ),
]  # fmt: skip
Detach = Annotated[bool, typer.Option("--detach", help="Run in the background; `agentworld down` ends it.")]


@command(app)
def up(
    world: Annotated[str | None, typer.Argument(help="A World that is here already, by its name.")] = None,
    filename: Annotated[list[Path] | None, _FILES] = None,
    data: Data = None,
    port: Port = None,
    detach: Detach = False,
    share: Share = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would happen, change nothing.")] = False,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Run a world on this machine: one supervisor, one process for each validator and gateway, on loopback.

    Without -f it is the world of world.yaml in this folder, else the one that is here already, else a new small one.
    It ends with Ctrl-C or `agentworld down`, and goes on where it was when it is started again with the same folder.
    Others come in only with --share, which also shares a world that runs already.
    """
    check_interpreter()
    choice = choose(world, filename or [], data)
    if data is None:
        check_project(choice, ask=output is not Output.json and not dry_run)
    if dry_run:
        _refuse_running(choice.folder)
        return _preview(choice, port)
    if share and not filename and port is None and is_running(choice.folder):
        return asyncio.run(invite(choice.folder))
    _print_applied((), migration_notices(choice.folder))
    if not detach:
        asyncio.run(_supervise(choice, port, output, share=share))
        return None
    new = not WorldFolder(choice.folder).genesis_file.exists()
    check_installed(choice.reading.given)  # here, as the last words of a supervisor have no room for a command
    process = _start_detached(choice.folder, choice.files, port, share=share)
    state, notices = asyncio.run(_started(choice, process))

    def for_people() -> None:
        _print_applied((), notices)
        _print_way_in(state, new=new, detached=True)

    return Answer({**dataclasses.asdict(state), "notices": notices}, for_people)


async def _started(choice: Choice, process: subprocess.Popen[bytes]) -> tuple[WorldState, list[str]]:
    """Returns the state of a world in the background once it runs, and what its supervisor remarks on the manifests."""
    state = await until_running(
        choice.folder, process, choice.folder / OUT, on_progress=lambda line: errors.print(line, markup=False)
    )
    given = choice.reading.given if choice.files else ()
    applied = await ControlClient(running_supervisor(choice.folder)).apply(given, dry_run=True)
    return state, [*choice.reading.notices, *applied.notices]


def migration_notices(folder: Path) -> list[str]:
    """Return a notice for each node whose data directory the next start will migrate."""
    return [migration_notice(data) for data in sorted(folder.glob("nodes/*/data")) if is_former(data)]


def _preview(choice: Choice, port: int | None) -> Answer:
    if choice.folder.exists():
        WorldFolder(choice.folder).prepare()
    reading = choice.reading
    applied = Supervisor(choice.folder, port=port).preview(reading.given, config_maps=reading.config_maps)
    what = "would go on with the world" if local_world(choice.folder) else "would make a new world"
    then = f"{what} in {choice.folder} (dry run)"
    notices = [*reading.notices, *applied.notices, *migration_notices(choice.folder)]
    return _applied(applied.outcomes, notices, dry_run=True, then=then)


class _LastingOutput(io.FileIO):
    """Output of a world that runs: what it does not take, because its reader has gone, say, is dropped."""

    def write(self, data: Any) -> int:
        """Writes the data, or drops it."""
        try:
            return super().write(data)
        except OSError as error:
            log.warning("the state cannot be shown: %s", error.strerror)
            return len(data)


def _lasting(stream: TextIO) -> TextIO:
    output = io.BufferedWriter(_LastingOutput(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(output, encoding=stream.encoding, errors=stream.errors, line_buffering=True)


async def _supervise(choice: Choice, port: int | None, output: Output, *, share: bool = False) -> None:
    folder, reading = choice.folder, choice.reading
    home = WorldFolder(folder)
    home.prepare()
    new = not home.genesis_file.exists()
    log_to(folder / "supervisor.log")
    sys.stdout, sys.stderr = _lasting(sys.stdout), _lasting(sys.stderr)
    view = JsonView() if output is Output.json else LiveView() if console.is_terminal else PlainView(print_line)
    supervisor = Supervisor(folder, port=port, on_state=view.show)

    def ready(applied: Applied) -> None:
        remember(folder, choice.project)
        lacking = _keep_secrets(choice)
        if output is Output.json:
            return
        # Of the small world that we have chosen there is nothing to remark.
        notices = [*reading.notices, *applied.notices, *lacking] if choice.files or not reading.given else []
        _print_applied(applied.outcomes, notices)
        # In the background this goes into a log, which people pass on: links do not belong there.
        is_logged = (folder / OUT).exists() and os.path.samestat((folder / OUT).stat(), os.fstat(1))
        state = dataclasses.replace(supervisor.state, shared={}) if is_logged else supervisor.state
        _print_way_in(state, new=new, detached=False)

    raise_open_files()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(LoopErrors().handle)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, supervisor.stop)
    with view if isinstance(view, LiveView) else contextlib.nullcontext():
        wish = usual_wish() if share else None
        await supervisor.run(reading.given, config_maps=reading.config_maps, ready=ready, share=wish)
    if output is not Output.json:
        print_line(f"everything has stopped; go on where it was with: agentworld up {words_for(folder)}")


def _keep_secrets(choice: Choice) -> list[str]:
    """Stores the Secrets that were given with a World that names them; returns a sentence for each that lacks."""
    home, reading = WorldFolder(choice.folder), choice.reading
    worlds = [item.resource for item in reading.given if isinstance(item.resource, World)]
    return [line for world in worlds for line in home.keep_secrets(reading.secrets, world.spec.secrets)]


def _refuse_running(folder: Path) -> None:
    if is_running(folder):
        raise InvalidField(
            "a supervisor runs the world of this folder already",
            field="--data",
            value=folder,
            remedy="change the world with `agentworld apply`, or stop it with `agentworld down`",
        )


def _start_detached(
    folder: Path, files: Sequence[Path], port: int | None, *, share: bool = False
) -> subprocess.Popen[bytes]:
    WorldFolder(folder).prepare()
    _refuse_running(folder)
    words = [sys.executable, "-m", "agentworld_node", "up", "--data", str(folder.absolute())]
    given = [path if path == STANDARD_INPUT else path.absolute() for path in files]
    words += [part for path in given for part in ("--filename", str(path))]
    words += [] if port is None else ["--port", str(port)]
    words += ["--share"] if share else []
    (folder / OUT).unlink(missing_ok=True)
    # Appending, so that it can be cut while it is written to.
    with (folder / OUT).open("ab") as out, tempfile.TemporaryFile(dir=folder) as typed:
        # The supervisor reads what this process has read already.
        typed.write(read_file(STANDARD_INPUT) if STANDARD_INPUT in files else b"")
        typed.seek(0)
        return subprocess.Popen(  # noqa: S603 - our own command, no shell
            words, stdin=typed, stdout=out, stderr=out, start_new_session=True
        )


def log_to(path: Path) -> None:
    """Has everything that this process logs written into a file that does not grow for ever."""
    handler = logging.handlers.RotatingFileHandler(path, maxBytes=LOG_BYTES, backupCount=1)
    handler.setFormatter(LogFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    # On a full disk nothing can be logged, which is no reason to print a traceback for each line.
    logging.raiseExceptions = False


def _print_way_in(state: WorldState, *, new: bool, detached: bool) -> None:
    _print_applied((), [notice] if (notice := native_notice()) else [])
    if read_settings(WorldFolder(Path(state.data)).settings_file).gateway.page:
        print_line(f"\nSee the world in a browser: {state.gateway}\n")
    data = shlex.quote(state.data)
    print_pairs(
        f"World {state.world}",
        [
            ("gateway", state.gateway),
            ("genesis", state.genesis_hash),
            ("data", data),
            ("logs", f"{data}/nodes/*/log {data}/supervisor.log"),
            ("observe it", watching(state)),
        ],
    )
    print_line(f"\nTry next{'' if detached else ', in another terminal'}:\n")
    for line in next_steps(state, new=new, elsewhere=not detached):
        print_line(f"  {line}")
    print_line("")
    print_links(state.shared)


def next_steps(state: WorldState, *, new: bool, elsewhere: bool) -> list[str]:
    """Returns the commands to try with a world that runs, as a shell in the current folder takes them.

    ``elsewhere`` is another terminal, in which no virtual environment is active yet.
    """
    variables = {}
    if shutil.which("agentworld") is None or (elsewhere and "VIRTUAL_ENV" in os.environ):
        variables["PATH"] = f"{shlex.quote(str(Path(sys.executable).parent))}:$PATH"
    if state.gateway != DEFAULT_GATEWAY:
        variables["AGENTWORLD_GATEWAY"] = state.gateway
    if Path(state.data).parent != default_base().absolute():
        variables[DATA_VARIABLE] = shlex.quote(state.data)
    lines = [f"export {' '.join(f'{name}={value}' for name, value in variables.items())}"] if variables else []
    if new:
        lines += [] if Path(KEY_FILE).exists() else [f"agentworld keys generate {KEY_FILE}"]
        lines.append(
            f"agentworld submit --key {KEY_FILE} --agent ada"
            """ agent.register '{"position": [0, 0]}' agent.move '{"to": [3, 4]}'"""
        )
    lines += ["agentworld status", f"agentworld verify --replay --genesis-hash {state.genesis_hash}"]
    name = "" if DATA_VARIABLE in variables else f" {words_for(Path(state.data))}"
    return [*lines, f"agentworld down{name}"]


@command(app)
def apply(
    filename: Annotated[list[Path] | None, _FILES] = None,
    data: Data = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the world is as the manifests say.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would happen, change nothing.")] = False,
    output: OutputOption = Output.table,
) -> Answer:
    """Change a world that runs on this machine: each object is created, configured or unchanged.

    Without -f the manifests are those of world.yaml in this folder.
    What may not be edited is refused with a sentence, and then nothing at all is applied.
    """

    async def change() -> Applied:
        client = ControlClient(running_supervisor(choice.folder))
        applied = await client.apply(choice.reading.given, dry_run=dry_run)
        if dry_run:
            return applied
        lacking = _keep_secrets(choice)
        if wait:
            await until_settled(client)
        return dataclasses.replace(applied, notices=(*applied.notices, *lacking))

    files = filename or _files_here()
    if not files:
        raise InvalidField("is required: there is no world.yaml in this folder", field="--file")
    choice = given(files, data)
    if data is None:
        check_project(choice, ask=output is not Output.json and not dry_run)
    applied = asyncio.run(change())
    return _applied(applied.outcomes, [*choice.reading.notices, *applied.notices], dry_run=dry_run)


def _applied(outcomes: Sequence[Outcome], notices: Sequence[str], *, dry_run: bool, then: str = "") -> Answer:
    def for_people() -> None:
        _print_applied(outcomes, notices, " (dry run)" if dry_run else "")
        if then:
            print_line(then)

    document = {"outcomes": [dataclasses.asdict(outcome) for outcome in outcomes], "notices": notices}
    return Answer({**document, "dry_run": dry_run}, for_people)


def _print_applied(outcomes: Sequence[Outcome], notices: Sequence[str], remark: str = "") -> None:
    for notice in notices:
        errors.print(f"[yellow]note[/] {escape(notice)}")
    for outcome in outcomes:
        print_line(f"{outcome.kind.lower()}/{outcome.name} {outcome.change}{remark}")


@command(app)
async def down(
    world: Annotated[str | None, typer.Argument(help="The World's name; not needed when one runs here.")] = None,
    data: Data = None,
) -> Answer:
    """Stop a world that runs on this machine; its data stays, and `agentworld up` goes on with it."""
    folder = named_folder(world, data) if world else data or only_running()
    says = f"stopped; start it again with: agentworld up {words_for(folder)}"
    if not await stop_world(folder):
        says = "stopped; its folder had been deleted, so nothing is left of that world"
    if lacks := _lacks_in_bucket(folder):
        says = f"{says}\nkeep its folder: {lacks}"
    return Answer({"status": "stopped", "data": str(folder), "bucket_problem": lacks}, lambda: print_line(says))


def _lacks_in_bucket(folder: Path) -> str:
    """Returns what the nodes of a stopped world have said last of their bucket; empty when one has put all there."""
    said = [last_line(file).partition("the bucket ") for file in sorted(folder.glob("nodes/*/log"))]
    lacks = [f"the bucket {words}" for _, _, words in said if words.startswith("lacks ")]
    return lacks[0] if lacks and not any(words.startswith("has all ") for _, _, words in said) else ""


@command(app)
def init(world: Annotated[str, typer.Argument(help="The name of the World.")] = DEFAULT_NAME) -> Answer:
    """Write world.yaml, the manifests of a small world, into the current folder, to edit them and run them."""
    path = Path(FILE).absolute()
    text = TEMPLATE.format(name=check_id(world, field="WORLD"))
    try:
        write_whole(path, text.encode(), replace=False)
    except FileExistsError as error:
        raise InvalidField("is there already", field=FILE, value=path, remedy="edit it, or move it away") from error
    except OSError as error:
        raise InvalidField(f"cannot be written: {error.strerror}", field=FILE, value=path) from error
    return Answer({"file": str(path)}, lambda: print_line(f"wrote {path}\nrun it: agentworld up"))


@command(app, "list")
def list_worlds() -> Answer:
    """List the worlds of this machine that you have run, and which of them run now."""
    worlds = local_worlds()
    rows = [(item.name, "running" if item.running else "stopped", item.gateway, item.folder) for item in worlds]
    return Answer(
        [
            {"world": item.name, "running": item.running, "gateway": item.gateway, "data": str(item.folder)}
            for item in worlds
        ],
        lambda: print_rows(
            ["World", "State", "Gateway", "Data"], rows, empty="there is no world yet; `agentworld up` makes one"
        ),
    )


@command(app)
def reset(
    world: Annotated[str | None, typer.Argument(help="The World's name; not needed when there is one.")] = None,
    data: Data = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
) -> Answer:
    """Start a world over: stop it, delete its blocks and its keys for good, keep its manifests."""
    found = _world_to_reset(world, data)
    if WorldFolder(found.folder).last_directory() is not None:
        says = "is a party of a shared world, which nobody starts over alone, and whose quorum counts on these keys"
        remedy = f"to leave, have the others sign `agentworld governance prepare remove {found.name}`"
        raise InvalidField(says, field="WORLD", value=found.name, remedy=remedy)
    if not yes:
        _confirm(found)
    if is_running(found.folder):
        asyncio.run(stop_world(found.folder))
    left = clear_world(found.folder)
    port = "" if found.gateway in ("", DEFAULT_GATEWAY) else f" --port {urlsplit(found.gateway).port}"
    says = f"deleted; start over with: agentworld up {words_for(found.folder)}{port}"
    if left:
        says = f"left alone, because it is not of a world: {', '.join(left)}\n{says}"
    return Answer({"status": "reset", "data": str(found.folder), "left": left}, lambda: print_line(says))


def clear_world(folder: Path) -> list[str]:
    """Deletes the past and the keys of a world that has stopped; returns what is not of a world and stays."""
    lock = Lock(folder)
    lock.acquire()
    try:
        return WorldFolder(folder).clear()
    finally:
        lock.release()


def _world_to_reset(name: str | None, data: Path | None) -> LocalWorld:
    choice = choose(name, [], data)
    found = local_world(choice.folder)
    if found is None:
        raise NotFound("there is no world", field="--data", value=choice.folder, remedy="see `agentworld list`")
    if data is None and choice.project not in ("", project_of(found.folder)):
        remedy = f"if you mean it: agentworld reset {words_for(found.folder)}"
        raise InvalidField("has not been run from this folder", field="WORLD", value=found.name, remedy=remedy)
    return found


def _confirm(world: LocalWorld) -> None:
    """Asks whether a world may be deleted, and says what goes; ends the command unless it may."""
    keys = len(list(world.folder.glob("keys/*/g*.pem")))
    nodes = len(list(world.folder.glob("nodes/*/data")))
    errors.print(
        f"The world {world.name} in {world.folder}{', which runs,' if world.running else ''} is to start over.\n"
        f"This deletes for good: its genesis, the blocks of its {nodes} nodes, and its {keys} private keys,"
        " those of its governance too.\nIts manifests stay, and so do the keys of agents, which are yours.",
        markup=False,
    )
    refusal = "nothing was deleted"
    try:
        if typer.confirm("Delete them?", err=True):
            return
    except typer.Abort:
        refusal = "there was no answer, and nothing was deleted; --yes does not ask"
    errors.print(refusal)
    raise typer.Exit(FAILED)


# Choice of world and manifests for ``up``.
#
# Manifests that are given come first, then the world that is named, then ``world.yaml`` of the current folder, then the
# only world of the default place; where there is none, a small one is made.


@dataclass(frozen=True)
class Choice:
    """The folder of a world, the files that it is run from, and what they hold."""

    folder: Path
    files: tuple[Path, ...] = ()
    reading: Reading = dataclasses.field(default_factory=lambda: Reading((), ()))

    @property
    def project(self) -> str:
        """The folder of the World's manifest, or the one in which a small world begins; empty for what is there."""
        if self.reading.given and not self.files:
            return str(Path.cwd())
        sources = [item.source for item in self.reading.given if isinstance(item.resource, World)]
        return str(Path(sources[0]).resolve().parent) if self.files and sources and Path(sources[0]).exists() else ""


def choose(name: str | None, files: Sequence[Path], data: Path | None) -> Choice:
    """Returns the world to run; InvalidField or NotFound when it is not clear which, with the ways to say it."""
    if name is not None:
        return _named(name, files, data)
    if not files and (data is None or local_world(data) is None):
        files = _files_here()
    if files:
        return given(files, data)
    if data is None:
        worlds = [world for world in local_worlds() if world.folder.parent == default_base()]
        if len(worlds) > 1:
            ways = " or ".join(f"`agentworld up {words_for(world.folder)}`" for world in worlds)
            raise InvalidField("there are several worlds", field="WORLD", remedy=f"name one: {ways}")
        data = worlds[0].folder if worlds else default_base() / DEFAULT_NAME
    if local_world(data) is not None:
        return Choice(data)
    _refuse_node_data(data)
    return Choice(data, reading=small_world())


def given(files: Sequence[Path], data: Path | None) -> Choice:
    """Returns the world that manifests are about."""
    reading = read_manifests(files)
    return Choice(data or default_folder(reading), tuple(files), reading)


def small_world(name: str = DEFAULT_NAME, **spec: Any) -> Reading:
    """Returns the manifests that ``agentworld init`` writes, with these fields in the spec of the World as well."""
    documents = list(yaml.safe_load_all(TEMPLATE.format(name=name)))
    documents[0]["spec"].update(spec)
    return parse_documents(("the manifests of `agentworld init`", document) for document in documents)


def other_project(choice: Choice) -> str:
    """Returns the folder of other manifests that the chosen world is run from; empty when it is that of these, or gone.

    Two projects may call their worlds alike, and a name stands for one folder.
    """
    before = project_of(choice.folder)
    return before if choice.project and before != choice.project and Path(before or "/nowhere").exists() else ""


def check_project(choice: Choice, *, ask: bool) -> None:
    """Warns that the world of a name is run from another project; on a terminal it asks whether to go on."""
    other = other_project(choice)
    if not other:
        return
    errors.print(
        f"The world {choice.folder.name} is run from {other}: its past and its keys are of there.\n"
        "For a world of its own, change the name in the manifest, or name a folder with --data.",
        markup=False,
    )
    if ask and sys.stdin.isatty() and not typer.confirm("Go on with that world, with the manifests given here?"):
        raise typer.Exit(1)


def _named(name: str, files: Sequence[Path], data: Path | None) -> Choice:
    if Path(name).is_file():
        remedy = f"agentworld up -f {shlex.quote(name)}"
        raise InvalidField("is a file, and not the name of a world", field="WORLD", value=name, remedy=remedy)
    folder = named_folder(name, data)
    if files:
        raise InvalidField("the manifests name the world", field="WORLD", value=name, remedy="leave it out, or -f")
    if local_world(folder) is None:
        known = ", ".join(world.name for world in local_worlds() if world.folder.parent == default_base()) or "none"
        remedy = f"there are: {known}; `agentworld init {name}` writes the manifests of a new one"
        raise NotFound("there is no world of this name", field="WORLD", value=name, remedy=remedy)
    return Choice(folder)


def _files_here() -> list[Path]:
    """Returns the manifests of the current folder: world.yaml, if it is ours, as other programs have one too."""
    try:
        return [Path(FILE)] if GROUP.encode() in Path(FILE).read_bytes() else []
    except OSError:
        return []


def _refuse_node_data(folder: Path) -> None:
    """Raises InvalidField for the data folder of a node, such as `agentworld import` makes."""
    if (folder / "log").is_dir():
        raise InvalidField(
            "holds the blocks of a world, and not the keys that could add one",
            field="--data",
            value=folder,
            remedy=f"look at it: `agentworld verify {words_for(folder).removeprefix('--data ')}`",
        )
