"""``agentworld dev`` activates the rules on every save, and leaves no processes behind."""

import asyncio
import json
import re
import shlex
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import segno

from agentworld_cli.dev.target import dev_world_dir
from agentworld_cli.local.supervision import clear_world
from agentworld_supervisor.processes import start_time
from tests import processes
from tests.integration.worlds import CLI, output_of, run_cli
from tests.waiting import until

LAKE = """from agentworld import emit, on, refuse, start

PORTION = 1
start({"stock": 100})


@on("lake.fish")
def fish(state, action):
    wanted = action.payload["fish"]
    if not 1 <= wanted <= state["stock"]:
        refuse(f"there are {state['stock']} fish in portions of {PORTION}")
    state["stock"] -= wanted * PORTION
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

    async def suggestion(self) -> list[str]:
        """Wait for the first rules, and return the arguments of the command that is to try them."""
        await self.says("try it: ")
        assert "lake 1.0.0 is active" in self.text()
        return shlex.split(self.text().partition("try it: agentworld ")[2].splitlines()[0])


@asynccontextmanager
async def session(file: Path, out: Path, *more: str) -> AsyncIterator[Session]:
    with out.open("wb") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = processes.Popen([*CLI, "dev", file, *more], **streams, start_new_session=True)
    try:
        yield Session(process, out)
    finally:
        process.send_signal(signal.SIGINT)
        await asyncio.to_thread(process.wait, 60)


@pytest.fixture(autouse=True)
def own_worlds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))


async def test_rules_are_reloaded_with_their_parameters_beside_another_project_and_state_survives_a_restart(
    tmp_path, monkeypatch
):
    lake, other = tmp_path / "a" / "lake.py", tmp_path / "b" / "lake.py"
    for file, verb in ((lake, "fish"), (other, "drink")):
        file.parent.mkdir()
        file.write_text(LAKE.replace("lake.fish", f"lake.{verb}"), encoding="utf-8")
    (tmp_path / "random.py").write_text("raise SystemExit('imported from the working directory')", encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    folder = dev_world_dir(lake)
    async with session(lake, tmp_path / "first", "--set", "PORTION=10") as dev:
        async with session(other, tmp_path / "other") as beside:
            assert "lake returned 99" in await output_of(*await beside.suggestion())
            tried = await dev.suggestion()
            assert tried[:3] == ["submit", "lake.fish", '{"fish": 1}']
            submit = [*SUBMIT, *tried[3:]]  # the suggestion has --gateway if port 8080 was taken
            assert "lake returned 70" in await output_of(*submit)
        await dev.says('lake.caught {"agent": ')

        lake.write_text(LAKE.replace("if not 1 <=", "if not 50 <="), encoding="utf-8")
        await dev.says("lake 1.0.1 is active")
        refused = await run_cli(*submit)
        assert (refused.returncode, "there are 70 fish" in refused.stdout) == (1, True), refused.stdout + refused.stderr
        await dev.says("was refused: lake refuses it: there are 70 fish in portions of 10")

        lake.write_text(LAKE.replace("if not", "if nut"), encoding="utf-8")
        await dev.says("lake 1.0.1 stays active")
        line = LAKE[: LAKE.index("if not")].count("\n") + 1
        assert f'lake.py", line {line}' in dev.text()
        lake.write_text(LAKE.replace("PORTION", "SHARE"), encoding="utf-8")
        await dev.says("PORTION: is not a parameter of lake.py")
        lake.write_text(LAKE, encoding="utf-8")
        await dev.says("lake 1.0.0 is active", times=2)
        nodes = [json.loads(path.read_text())["pid"] for path in folder.glob("nodes/*/pid")]
    assert dev.process.returncode == 0, dev.text()
    assert "joined at" not in dev.text().partition("try it: ")[0], "the command's own agents are not shown"
    assert "--set=PORTION=10" in dev.text(), "the command that goes on has it"
    assert nodes
    assert not any(map(start_time, nodes)), "its world has ended with it"

    link = dev.text().partition("open the web UI: ")[2].split()[0]
    gateway, token = link.split("/#token=")
    assert token == (folder / "tokens/default").read_text().strip()
    assert token not in (folder / "supervisor.log").read_text()
    monkeypatch.setenv("AGENTWORLD_GATEWAY", gateway)  # as `up` advises; the world at that address is now stopped
    async with session(lake, tmp_path / "second", "--set", "PORTION=10") as dev:
        await dev.says("lake keeps its current state")
        assert "lake 1.0.0 is active" in dev.text()
        assert f"open the web UI: {link}" in dev.text()


async def test_a_node_draws_from_the_seed_and_logs_the_line_that_runs_out_of_fuel(tmp_path):
    dice = tmp_path / "dice.py"
    rules = "from agentworld import *\n@every_beat()\ndef roll(state):\n    emit('dice.fell', number=chance(1000))\n"
    dice.write_text(f"{rules}@every_beat()\ndef spin(state):\n    while True: pass\n", encoding="utf-8")
    async with session(dice, tmp_path / "out", "--seed", "7", "--fuel-limit", "20000000") as dev:
        await dev.says('dice.fell {"number": 568}')  # the test vector for beat 1
        await dev.says("fuel limit of 20000000")
        await dev.says("to see the line")
        await dev.says("has reached 20,000,000 of 20,000,000")
        async with session(dice, tmp_path / "again", "--fuel-limit", "30000000") as again:
            await again.says("is active")
            assert "/#token=" in again.text(), "a world that is already running has a link too"
            await dev.says("fuel limit of 30000000")
    (log,) = (tmp_path / "share/agentworld/.dev").glob("*/nodes/*/log")
    (line,) = [line for line in log.read_text(encoding="utf-8").splitlines() if "out of fuel" in line]
    assert re.search(r"dice ran out of fuel at File .*dice.py.*, line 7, in spin", line)
    assert clear_world(log.parents[2]) == [], "--fresh also deletes the progress of the limits"


def qr_code(link: str) -> str:
    rows = [*segno.make_qr(link, error="L").matrix_iter(border=4)]
    pairs = zip(rows[1::2], rows[2::2], strict=True)
    return "\n".join("".join("█▀▄ "[2 * a + b] for a, b in zip(*pair, strict=True)) for pair in pairs)


async def test_quiet_shows_rule_failures_but_no_events_and_sharing_follows_the_secrets(tmp_path, monkeypatch):
    inn = tmp_path / "inn.py"
    rules = "from agentworld import *\nstart({'beds': 3})\n@every_beat()\ndef let(inn):\n    inn['beds'] -= 1\n"
    inn.write_text(f"{rules}    emit('inn.asks', fee=6 // inn['beds'])\n", encoding="utf-8")
    monkeypatch.setenv("AGENTWORLD_SHARE_AT", "127.0.0.1")
    async with session(inn, tmp_path / "out", "--quiet", "--share") as dev:
        await dev.says("ZeroDivisionError")
        await dev.says("Scan to play")
        links = json.loads((await run_cli("share", "inn", "-o", "json")).stdout)["shared"]
        assert qr_code(links["play"]) in dev.text()

        inn.write_text(f"{rules}    emit('inn.whispers', to=['ada'])\n", encoding="utf-8")
        await dev.says("inn 1.0.1 is active")
        assert qr_code(links["player"]) in (await run_cli("share", "inn")).stdout

        inn.write_text(f"{rules}guests = rows('guests', private=True)\n", encoding="utf-8")
        await dev.says("inn 1.0.2 is active")

        inn.write_text(f"{rules}guests = rows('guests')\n", encoding="utf-8")
        await dev.says("publish guests")
        await dev.says("inn 1.0.2 stays active")

        inn.write_text(rules, encoding="utf-8")
        await dev.says("inn 1.0.3 is active")
        assert qr_code(links["player"]) in (await run_cli("share", "inn")).stdout, "the history still has secrets"
    assert "inn 1.0.0 is active" in dev.text()
    assert 'inn.asks {"fee"' not in dev.text()
    assert "inn.py --quiet --share" in dev.text(), "the command that goes on has both"


SHOP = """from agentworld import *; import notes
start({"fee": 2})
PRICE = 6
print("top level")

@migration("cents", in_new_worlds=True)
def cents(state):
    notes.say("migrating")
    state["cents"] = state["fee"] * 100

@on_event("agent.registered")
def greet(state, event):
    print("welcome", event.payload["agent_id"])

@on_event("agent.registered")
def count_visitor(state, event):
    state["visitors"] += 1

@on("shop.buy")
def buy(state, action, count: int):
    notes.say("buying", count, chance(10**9))
    if count < 0:
        refuse("too few")
    while count == 9:
        pass
    return PRICE // count

@on("step.*")
def misplaced(state, action):
    pass

@migration("old", in_new_worlds=False)
def old(state):
    state["fee"] = state.pop("price")
"""


async def test_prints_failures_and_migrations_are_shown_once(tmp_path):
    shop = tmp_path / "my shop.py"
    shop.write_text(SHOP.replace('state["fee"]', 'state["fees"]').replace("migrating", "trying"), encoding="utf-8")
    (tmp_path / "notes.py").write_text("def say(*words):\n    print(*words)\n", encoding="utf-8")
    async with session(shop, tmp_path / "out", "--port", "0", "--set", "PRICE=12") as dev:
        await dev.says("the migration cents has failed")
        await dev.says("beat printed: trying")
        shop.write_text(SHOP, encoding="utf-8")
        await dev.says("the migration cents has finished")
        await dev.says("the migration old was skipped")
        await dev.says("my shop.py:28: ", times=2)

        shop.write_text(SHOP.replace("buying", "not deployed").replace("pass", "breakpoint()"), encoding="utf-8")
        await dev.says("stays active")
        gateway = dev.text().partition("open the web UI: ")[2].split()[0]
        actions = [word for count in (9, -1, 0, 2) for word in ("shop.buy", json.dumps({"count": count}))]
        await run_cli("submit", "-g", gateway, "-a", "ada", *actions)
        await dev.says("shop.buy by ada printed: buying 2")

        shop.write_text(SHOP.replace("* 100", "* 10"), encoding="utf-8")
        await dev.says("the migration cents has already finished")
        command = dev.text().partition('ada sent shop.buy {"count": 0}\n  to debug it: agentworld ')[2].splitlines()[0]
        debugged = await run_cli(*shlex.split(command))
        (draw,) = re.findall(r"buying 0 \d+", dev.text())
        assert draw in debugged.stdout, debugged.stdout + debugged.stderr
    for text in ("migrating", "welcome ada", "buying 9", "buying -1", "buying 2"):
        assert dev.text().count(f"printed: {text}") == 1, dev.text()
    for text in ("keeps its current state", "not deployed", "old has started", "top level", "Traceback"):
        assert text not in dev.text()
    clear_world(dev_world_dir(shop))
    assert not list((tmp_path / "share").rglob("dev-migrations*")), "--fresh forgets the migrations"


@pytest.mark.long
async def test_prints_resume_after_an_endless_builtin(tmp_path):
    inn = tmp_path / "inn.py"
    rules = "from agentworld import *\n@every_beat()\ndef add(state):\n    print(min(range(2 * 10**9)))\n"
    inn.write_text(rules, encoding="utf-8")
    async with session(inn, tmp_path / "out", "--port", "0") as dev:
        await dev.says("until the next save")
        inn.write_text(rules.replace("2 * 10**9", "45, 50"), encoding="utf-8")
        await dev.says("beat printed: 45")
    assert dev.process.returncode == 0, dev.text()
