"""A reader's terminals, and the steps in which the reader follows a page of the previous release.

Each session has its own home directory with a copy of the release's examples/, and its own ports in place of those
that the pages name. All programs are the installed ones, and ``forked_programs`` saves them their imports.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sysconfig
import tempfile
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.previous_release import manual
from tests.previous_release.forked_programs import serve_programs
from tests.previous_release.verdicts import Example
from tests.waiting import wait_until

CURRENT_CLIENT = Path(__file__).parents[2] / "clients/typescript"
TIMEOUT_SECONDS = 120
SHOWN_PORTS = ("8080", "8081", "8090", "8000", "8443")
HASH = r"\b[0-9a-f]{8,}\b"
NUMBERS = r"\d+"
EXIT_CODES = {r"^[1-9]\d* of \d+ .* would change": 5, r"^The forks diverge": 4, r"^error |…  (denied|rule_failed):": 1}
"""The pages show no exit codes. These outputs imply one."""


def matches(shown: str, output: str, varies: str = HASH) -> bool:
    """Return whether an output has the shown lines in their order. It may have further lines and other spacing.

    An ellipsis stands for any text, and so does a match of ``varies``.
    """
    shown = re.sub(varies, "…", re.sub(HASH, "…", shown))
    text, position = " ".join(output.split()), 0
    for part in filter(None, (" ".join(part.split()) for part in re.split(r"[…\n]", shown))):
        # A shown 97 must not match a printed 197 or 970.
        pattern = r"(?<!\d)" * part[0].isdigit() + re.escape(part) + r"(?!\d)" * part[-1].isdigit()
        if not (match := re.compile(pattern).search(text, position)):
            return False
        position = match.end()
    return True


@dataclass(frozen=True)
class Job:
    """A shell command in its own process group, with its output in a file."""

    command: str
    process: subprocess.Popen[bytes]
    log: Path

    def read(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def describe(self) -> str:
        return f"$ {self.command.strip()}\n{self.read()[-3000:]}"

    def stop(self) -> None:
        """Stop the command as Ctrl-C would."""
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(60)
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Terminal:
    """Runs commands in one directory, in the foreground or beside the later ones."""

    def __init__(self, home: Path):
        self.directory = home / "project"
        shutil.copytree(manual.checkout() / "examples", self.directory / "examples")
        shutil.copytree(manual.checkout() / "clients/typescript/examples", self.directory / "client-examples")
        # This link is what `npm install DIRECTORY` creates.
        (self.directory / "node_modules").mkdir()
        (self.directory / "node_modules/agent-world").symlink_to(CURRENT_CLIENT)
        (self.directory / "package.json").write_text('{"type": "module"}')
        with contextlib.ExitStack() as stack:
            probes = {shown: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for shown in SHOWN_PORTS}
            self.ports = {shown: str(probe.getsockname()[1]) for shown, probe in probes.items()}
        self.environment = {
            "HOME": str(home),
            "PATH": sysconfig.get_path("scripts") + os.pathsep + os.environ["PATH"],
            "LANG": "C.UTF-8",
            "PYTHONUNBUFFERED": "1",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # the reader has not installed the plugins of our own tests
            "KUBECONFIG": os.devnull,
            # Without it, a command would turn to the developer's own world on port 8080 if ours did not start.
            "AGENTWORLD_GATEWAY": self.localize("http://127.0.0.1:8080"),
            "AGENTWORLD_SHARE_AT": self.localize("127.0.0.1:8443"),
            "OPENAI_BASE_URL": self.localize("http://127.0.0.1:8081/v1"),
            "OPENAI_API_KEY": "none",
        } | {name: os.environ[name] for name in ("XDG_CACHE_HOME", "TMPDIR") if name in os.environ}
        self.jobs: list[Job] = []
        self._logs = home / "logs"
        self._logs.mkdir()
        self._has_detached = False

    def localize(self, text: str) -> str:
        """Replace the ports of the manual with free ones, also where a command would use the default port."""
        text = re.sub(r"\bagentworld (up|dev)\b(?!.*--port)", r"agentworld \1 --port 8080", text)
        text = re.sub(r"\bagentworld (up|dev)\b", r"env -u AGENTWORLD_GATEWAY \g<0>", text)
        return re.sub(rf"(?:(?<=:)|(?<=--port ))({'|'.join(SHOWN_PORTS)})\b", lambda port: self.ports[port[0]], text)

    def write(self, file: str, text: str, *, append: bool = False) -> None:
        path = self.directory / file
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a" if append else "w", encoding="utf-8") as stream:
            stream.write(("\n\n" if append else "") + self.localize(text))

    def _spawn(self, command: str) -> Job:
        self._has_detached |= "--detach" in command
        with tempfile.NamedTemporaryFile(dir=self._logs, delete=False) as log:
            process = subprocess.Popen(
                ["bash", "-e", "-o", "pipefail", "-c", self.localize(command)],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return Job(command, process, Path(log.name))

    def run(self, command: str, shown: str = "", *, varies: str = HASH) -> str:
        """Run a command, compare its output, and return it. Its exit code must fit the shown output."""
        job = self._spawn(command)
        try:
            code = job.process.wait(TIMEOUT_SECONDS)
        finally:
            job.stop()
        expected = next((code for pattern, code in EXIT_CODES.items() if re.search(pattern, shown, re.MULTILINE)), 0)
        assert code == expected, f"{job.describe()}\nThe exit code is {code} instead of {expected}."
        assert matches(self.localize(shown), job.read(), varies), f"{job.describe()}\nThe release shows:\n{shown}"
        return job.read()

    def start(self, command: str, until: str) -> None:
        """Start a command that runs until Ctrl-C, and wait for a text in its output."""
        self.jobs.append(self._spawn(command))
        self.wait(until, job=-1)

    def wait(self, text: str, *, job: int = 0) -> None:
        """Wait until a started command, by default the first one, has printed a text."""
        started = self.jobs[job]

        def has_printed() -> bool:
            has_ended = started.process.poll() is not None
            is_there = matches(self.localize(text), started.read())
            assert is_there or not has_ended, "it has ended"
            return is_there

        try:
            wait_until(has_printed, "it is printed", seconds=TIMEOUT_SECONDS, pause=0.1)
        except AssertionError as error:
            raise AssertionError(f"{started.describe()}\nIt does not print {text!r}: {error}") from None

    def close(self) -> None:
        for job in reversed(self.jobs):
            job.stop()
        if self._has_detached:
            for world in json.loads(self.run("agentworld list --output json 2>/dev/null")):
                if world["running"]:
                    self.run(f"agentworld down {world['world']}")


@contextlib.contextmanager
def open_terminal(home: Path, *, forks: bool = True) -> Iterator[Terminal]:
    """Yield a terminal. Without ``forks``, each of its programs starts a new interpreter."""
    with serve_programs() as programs, contextlib.closing(Terminal(home)) as terminal:
        if forks:
            terminal.environment["PATH"] = f"{programs}{os.pathsep}{terminal.environment['PATH']}"
        yield terminal


def prepare(command: str, shown: str = "") -> Example:
    """Run commands that a page assumes or describes in prose."""
    return Example(None, (), lambda terminal: terminal.run(command, shown))


def prepare_file(file: str, text: str) -> Example:
    return Example(None, (), lambda terminal: terminal.write(file, textwrap.dedent(text)))


def prepare_job(command: str, until: str) -> Example:
    return Example(None, (), lambda terminal: terminal.start(command, until))


def list_paths(files: str) -> tuple[str, ...]:
    """Return the paths for some words, in which the release's directory examples/ can be left out."""
    return tuple(name if "examples/" in name else f"examples/{name}" for name in files.split())


def program(files: str, command: str, shown: str = "") -> Example:
    """Run a command for the first of these files of examples/, which uses the others."""
    names = list_paths(files)
    return Example(f"run {names[0]}", names, lambda terminal: terminal.run(command, shown))


class Page:
    """Creates the steps for the blocks of a page, which are given by number.

    ``replace`` maps texts of a block to the reader's own values, or to smaller sizes.
    """

    def __init__(self, path: str):
        self.path = path

    def _name(self, number: int) -> str:
        return f"{self.path}#{number}"

    def code(self, number: int, replace: Mapping[str, str] | None = None) -> str:
        code = manual.blocks()[self._name(number)].code
        for old, new in (replace or {}).items():
            assert old in code, f"{self._name(number)} lacks {old!r}"
            code = code.replace(old, new)
        return code

    def _split(self, number: int, replace: Mapping[str, str] | None) -> list[tuple[str, str]]:
        code = self.code(number, replace)
        return manual.split_console(code) if code.startswith("$ ") else [(code, "")]

    def _step(self, numbers: Sequence[int | None], attempt) -> Example:
        sources = tuple(self._name(number) for number in numbers if number)
        return Example(f"run {sources[0]}", sources, attempt)

    def save(self, number: int, file: str, *, append: bool = False) -> Example:
        """Save a block that the later steps use."""
        code = self.code(number)
        return Example(None, (self._name(number),), lambda terminal: terminal.write(file, code, append=append))

    def repeats(self, number: int, code: str) -> Example:
        """Cover a block that has the same code as another one, which runs."""
        assert self.code(number) == code, f"{self._name(number)} differs, so it must run too"
        return Example(None, (self._name(number),), lambda _: None)

    def use(self, number: int, file: str, command: str, shown: str = "") -> Example:
        """Save a block, and run the command that the page describes for it."""

        def attempt(terminal: Terminal) -> None:
            terminal.write(file, self.code(number))
            terminal.run(command, shown)

        return self._step([number], attempt)

    def append(self, number: int, file: str, *, until: str) -> Example:
        """Append a block to the rules that `agentworld dev` watches, and wait until it reports them."""

        def attempt(terminal: Terminal) -> None:
            terminal.write(file, self.code(number), append=True)
            terminal.wait(until)

        return self._step([number], attempt)

    def shell(
        self, number: int, replace: Mapping[str, str] | None = None, *, shows: str = "", varies: str = HASH
    ) -> Example:
        """Run a shell block, or each command of a console block with a comparison of its output."""
        commands = self._split(number, replace)

        def attempt(terminal: Terminal) -> None:
            for command, shown in commands:
                terminal.run(command, shown or shows, varies=varies)

        return self._step([number], attempt)

    def start(self, number: int, replace: Mapping[str, str] | None = None, *, until: str) -> Example:
        """Start a block whose last command runs until Ctrl-C."""
        ((command, _),) = self._split(number, replace)
        return self._step([number], lambda terminal: terminal.start(command, until))

    def script(
        self,
        number: int,
        around: str = "{}",
        *,
        shows: int | str = "",
        replace: Mapping[str, str] | None = None,
        folder: str = ".",
        until: str = "",
        uses: int | None = None,
    ) -> Example:
        """Run a block of Python or JavaScript, at the place of `{}` in ``around``.

        ``shows`` is the output, or the number of the block that has it. With ``until``, the script keeps running.
        ``uses`` is a block that ``around`` contains.
        """
        indent = re.search(r"^( *)\{\}$", around, re.MULTILINE)[1]
        code = textwrap.indent(self.code(number, replace), indent)
        text = re.sub(r"^ *\{\}$", lambda _: code, around, flags=re.MULTILINE)
        is_python = manual.blocks()[self._name(number)].language in ("python", "py")
        runner, file = ("python", f"block_{number}.py") if is_python else ("node", f"block_{number}.mjs")
        output_number = shows if isinstance(shows, int) else None

        def attempt(terminal: Terminal) -> None:
            terminal.write(f"{folder}/{file}", text)
            if until:
                terminal.start(f"cd {folder}; {runner} {file}", until)
            else:
                terminal.run(f"cd {folder}; {runner} {file}", self.code(output_number) if output_number else shows)

        return self._step([number, output_number, uses], attempt)

    def rules(self, number: int, file: str, test: str, *, shows: str, before: str = "", entry: str = "") -> Example:
        """Save a block as rules, and run ``test`` with a `world` that has them, and its agents `ada` and `bob`."""
        start = f"""from agentworld.world import World
world = World([{entry or file!r}], strict=True)
ada, bob = world.agents(["ada", "bob"])
"""

        def attempt(terminal: Terminal) -> None:
            terminal.write(file, before + self.code(number))
            terminal.write("try_rules.py", start + test)
            terminal.run("python try_rules.py", shows)

        return self._step([number], attempt)
