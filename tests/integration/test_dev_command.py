"""``agentworld dev`` activates the rules on every save, and leaves no processes behind."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from agentworld_node.supervisor.processes import start_time
from tests.integration.worlds import CLI, run_cli
from tests.waiting import until

pytestmark = pytest.mark.integration

LAKE = """from agentworld import emit, on, refuse, start

start({"stock": 100})


@on("lake.fish")
def fish(state, action):
    wanted = action.payload["fish"]
    if not 1 <= wanted <= state["stock"]:
        refuse(f"there are {state['stock']} fish")
    state["stock"] -= wanted
    emit("lake.caught", agent=action.actor, fish=wanted)
    return state["stock"]
"""
SUBMIT = ["submit", "lake.fish", '{"fish": 3}']


class Session:
    """A running ``agentworld dev`` process and its output."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path):
        self.process = process
        self._out = out

    def text(self) -> str:
        return self._out.read_text(encoding="utf-8")

    async def says(self, text: str, *, times: int = 1) -> None:
        """Wait until the output contains the text."""

        async def look() -> bool:
            assert self.process.poll() is None, self.text()
            return self.text().count(text) >= times

        await until(look, f"it says {text!r}")


def start(file: Path, out: Path, *more: str) -> subprocess.Popen[bytes]:
    words = [*CLI, "dev", str(file), *more]
    with out.open("wb") as output:
        return subprocess.Popen(words, stdout=output, stderr=output, stdin=subprocess.DEVNULL, start_new_session=True)


@asynccontextmanager
async def session(file: Path, out: Path, *more: str) -> AsyncIterator[Session]:
    process = start(file, out, *more)
    try:
        yield Session(process, out)
    finally:
        process.send_signal(signal.SIGINT)
        await asyncio.to_thread(process.wait, 60)


async def test_parameter_override_applies_to_every_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    for name in ("AGENTWORLD_DATA", "AGENTWORLD_GATEWAY"):
        monkeypatch.delenv(name, raising=False)
    inn = tmp_path / "inn.py"
    rules = "from agentworld import *\nFEE = 1\n@every_beat()\ndef ask(inn):\n    emit('inn.asks', fee=FEE)\n"
    inn.write_text(rules, encoding="utf-8")
    async with session(inn, tmp_path / "out", "--set", "FEE=20") as dev:
        await dev.says('inn.asks {"fee": 20}')
        inn.write_text(rules.replace("fee=FEE", "fee=FEE + 1"), encoding="utf-8")
        await dev.says('inn.asks {"fee": 21}')
        inn.write_text(rules.replace("FEE", "PRICE"), encoding="utf-8")
        await dev.says("FEE: is not a parameter of inn.py")
    assert "--set=FEE=20" in dev.text(), "the command that goes on has it"


async def test_rules_are_reloaded_on_save_and_state_survives_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    for name in ("AGENTWORLD_DATA", "AGENTWORLD_GATEWAY"):
        monkeypatch.delenv(name, raising=False)
    lake = tmp_path / "lake.py"
    lake.write_text(LAKE, encoding="utf-8")
    async with session(lake, tmp_path / "first") as dev:
        await dev.says("try it: ")
        assert "lake 1.0.0 is active" in dev.text()
        tried = shlex.split(dev.text().partition("try it: agentworld ")[2].splitlines()[0])
        assert tried[:3] == ["submit", "lake.fish", '{"fish": 1}']
        submit = [*SUBMIT, *tried[3:]]  # the suggestion has --gateway if port 8080 was taken
        caught = await run_cli(*submit)
        assert (caught.returncode, "lake returned 97" in caught.stdout) == (0, True), caught.stdout + caught.stderr
        await dev.says('lake.caught {"fish": 3')

        lake.write_text(LAKE.replace("if not 1 <=", "if not 50 <="), encoding="utf-8")
        await dev.says("lake 1.0.1 is active")
        refused = await run_cli(*submit)
        assert (refused.returncode, "there are 97 fish" in refused.stdout) == (1, True), refused.stdout + refused.stderr
        await dev.says("was refused: lake refuses it: there are 97 fish")

        lake.write_text(LAKE.replace("if not", "if nut"), encoding="utf-8")
        await dev.says("lake 1.0.1 stays active")
        line = LAKE[: LAKE.index("if not")].count("\n") + 1
        assert f'lake.py", line {line}' in dev.text()
        lake.write_text(LAKE, encoding="utf-8")
        await dev.says("lake 1.0.0 is active", times=2)
        (folder,) = (tmp_path / "share/agentworld/.dev").iterdir()
        nodes = [
            int(pid) for path in folder.glob("nodes/*/pid") for pid in re.findall(r'"pid": (\d+)', path.read_text())
        ]
    assert dev.process.returncode == 0, dev.text()
    assert nodes
    assert not any(map(start_time, nodes)), "its world has ended with it"

    async with session(lake, tmp_path / "second") as dev:
        await dev.says("lake keeps its current state")
        assert "lake 1.0.0 is active" in dev.text()


async def test_a_node_draws_from_the_seed_and_logs_the_line_that_runs_out_of_fuel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    for name in ("AGENTWORLD_DATA", "AGENTWORLD_GATEWAY"):
        monkeypatch.delenv(name, raising=False)
    dice = tmp_path / "dice.py"
    rules = "from agentworld import *\n@every_beat()\ndef roll(state):\n    emit('dice.fell', number=chance(1000))\n"
    dice.write_text(f"{rules}@every_beat()\ndef spin(state):\n    while True: pass\n", encoding="utf-8")
    async with session(dice, tmp_path / "out", "--seed", "7", "--fuel-limit", "20000000") as dev:
        await dev.says('dice.fell {"number": 568}')  # the test vector for beat 1
        await dev.says("fuel limit of 20000000")
        await dev.says("to see the line")
    (log,) = (tmp_path / "share/agentworld/.dev").glob("*/nodes/*/log")
    (line,) = [line for line in log.read_text(encoding="utf-8").splitlines() if "out of fuel" in line]
    assert re.search(r"dice ran out of fuel at File .*dice.py.*, line 7, in spin", line)


async def test_quiet_shows_rule_failures_but_no_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    for name in ("AGENTWORLD_DATA", "AGENTWORLD_GATEWAY"):
        monkeypatch.delenv(name, raising=False)
    inn = tmp_path / "inn.py"
    rules = "from agentworld import *\nstart({'beds': 3})\n@every_beat()\ndef let(inn):\n    inn['beds'] -= 1\n"
    inn.write_text(f"{rules}    emit('inn.asks', fee=6 // inn['beds'])\n", encoding="utf-8")
    monkeypatch.setenv("AGENTWORLD_SHARE_AT", "127.0.0.1")
    async with session(inn, tmp_path / "out", "--quiet", "--share") as dev:
        await dev.says("ZeroDivisionError")
    assert "inn 1.0.0 is active" in dev.text()
    assert 'inn.asks {"fee"' not in dev.text()
    assert "inn.py --quiet --share" in dev.text(), "the command that goes on has both"
