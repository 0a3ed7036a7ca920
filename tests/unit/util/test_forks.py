"""A fork of the fork server behaves like a child process, and survives the faults of its server."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from agentworld_supervisor.processes import start_time
from agentworld_util import forks
from agentworld_util.forks import ForkedProcess, ForkServer
from tests import processes
from tests.prerequisites import needs_linux
from tests.waiting import wait_until

pytestmark = [pytest.mark.real_time, needs_linux("forks without a new interpreter")]

SECONDS = 120
SLEEP = "import time; time.sleep(600)"
SHOW_LIBRARY = "import library; print(library.VERSION, library.IMPORTER == __import__('os').getpid())"


class Programs:
    """Runs statements in the forks of a server that has imported the module ``library``."""

    def __init__(self, folder: Path):
        self.server, self.output, self.library = ForkServer(["library"]), folder / "output", folder / "library.py"
        self.library.write_text("import os\nVERSION, IMPORTER = 1, os.getpid()\n")
        self.started: list[ForkedProcess] = []

    def start(self, code: str, **options: Any) -> ForkedProcess:
        options = {"title": "a title", "environment": os.environ, **options}
        with open(os.devnull) as empty, self.output.open("w") as output:
            streams = empty.fileno(), output.fileno(), output.fileno()
            self.started.append(self.server.start("tests.unit.util.statement", [code], streams=streams, **options))
        return self.started[-1]

    def run(self, code: str, **options: Any) -> tuple[int, str]:
        return self.start(code, **options).wait(SECONDS), self.output.read_text()


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Programs]:
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{processes.ROOT}")
    made = Programs(tmp_path)
    with contextlib.closing(made.server):
        yield made
        for process in made.started:
            process.kill()
            process.wait(SECONDS)


def test_a_fork_has_its_own_surroundings_and_ends_like_a_program(programs, tmp_path):
    show = (
        "import os; print(os.getcwd(), os.getsid(0) == os.getpid(), *os.environ, os.environ['P'] == str(os.getppid()))"
    )
    options = {"cwd": str(tmp_path), "new_session": True, "environment": {"A": "a" * 10**6}, "parent_variable": "P"}
    assert programs.run(show, **options) == (0, f"{tmp_path} True A P True\n")
    assert programs.run(SHOW_LIBRARY) == (0, "1 False\n")
    assert programs.run("import atexit; atexit.register(print, 'last'); raise SystemExit(7)") == (7, "last\n")
    code, printed = programs.run("1 / 0")
    assert (code, printed.splitlines()[-1]) == (1, "ZeroDivisionError: division by zero")
    with pytest.raises(FileNotFoundError, match="nowhere"):
        programs.start("", cwd=str(tmp_path / "nowhere"))


async def test_signals_reach_a_fork_and_all_waiters_learn_its_exit_code(programs):
    process, other = programs.start(SLEEP), programs.start(SLEEP)
    server = psutil.Process(process.pid).parent()
    server.send_signal(signal.SIGINT)
    server.terminate()
    with pytest.raises(TimeoutError):
        process.wait(0)
    waiters = [asyncio.create_task(process.wait_async()) for _ in range(2)]
    await asyncio.sleep(0)
    process.terminate()
    assert [process.wait(SECONDS), *await asyncio.gather(*waiters)] == [-signal.SIGTERM] * 3
    assert other.poll() is None
    # Its streams and its socket, but nothing of the server or of the other fork.
    assert psutil.Process(other.pid).num_fds() <= 5


def test_a_fork_is_watched_after_its_server_is_killed_and_the_next_one_gets_a_new_server(programs):
    process = programs.start(SLEEP)
    server = psutil.Process(process.pid).parent()
    server.kill()
    wait_until(lambda: start_time(server.pid) is None, "the server has ended")
    assert programs.run(SHOW_LIBRARY) == (0, "1 False\n")
    assert process.poll() is None
    process.kill()
    assert (process.wait(SECONDS), process.has_lost_server) == (forks.UNKNOWN_EXIT_CODE, True)


def test_a_server_that_hangs_is_replaced(programs, monkeypatch):
    server = psutil.Process(programs.start(SLEEP).pid).parent()
    server.suspend()
    with monkeypatch.context() as patch:
        patch.setattr(forks, "START_TIMEOUT_SECONDS", 0.05)
        with pytest.raises(TimeoutError, match="the fork server has not responded"):
            programs.start("")
    assert not server.is_running()
    assert programs.run("") == (0, "")


def test_after_an_upgrade_a_process_runs_only_the_new_code(programs, caplog):
    assert programs.run(SHOW_LIBRARY) == (0, "1 False\n")
    programs.library.write_text(programs.library.read_text().replace("= 1", "= 22"))
    assert [programs.run(SHOW_LIBRARY) for _ in range(2)] == [(0, "22 True\n")] * 2
    (warning,) = caplog.messages
    assert warning.endswith(f"because {programs.library} has changed")


def test_a_failed_import_is_reported_and_does_not_prevent_the_start(programs, caplog):
    programs.library.write_text("raise RuntimeError('no engine')")
    assert programs.run("raise SystemExit(3)") == (3, "")
    assert caplog.messages[0].endswith("because importing library failed: no engine")


OWNER = """
import os, resource
from agentworld_util.forks import ForkServer
server = ForkServer([])
server.fork_from_here()
code = "import time\\nwhile time.process_time() < 0.1: pass\\nimport shadow"
process = server.start("tests.unit.util.statement", [code], title="", streams=(0, 1, 2), environment=os.environ)
process.wait(120)
server.close()
print(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) >= 0.1)
"""


def test_a_forked_server_passes_on_the_cpu_time_and_ignores_the_working_directory(tmp_path):
    (tmp_path / "shadow.py").touch()
    environment = os.environ | {"PYTHONPATH": str(processes.ROOT)}
    result = processes.run([sys.executable, "-c", OWNER], cwd=tmp_path, env=environment)
    assert (result.stdout, result.stderr.splitlines()[-1]) == (
        "True\n",
        "ModuleNotFoundError: No module named 'shadow'",
    )


def test_no_module_of_a_fork_server_draws_a_random_value_at_its_import():
    """All forks would share the value, and for example choose the same ports."""
    script = """
import importlib, os, random, sys

def draw(size, original=os.urandom):
    frame = sys._getframe()
    while frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame.f_globals["__name__"].startswith("agentworld"):
        print(frame.f_globals["__name__"])
    return original(size)

os.urandom = random._urandom = draw
for name in sys.argv[1:]:
    importlib.import_module(name)
"""
    result = processes.run([sys.executable, "-c", script, *processes.PRELOADED])
    assert (result.returncode, result.stdout) == (0, "")
