"""The demo on one machine: a town that lives until one ends it, and whose rules can be edited meanwhile.

Every command that a reader could type is printed before it is run. In a terminal the town ends with Ctrl-C. Without one
it goes on in the background, and the last line is ``demo: ok ...``. A failure is said on standard error, exit code 1.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_node.supervisor.lockfile import is_running
from agentworld_node.supervisor.ports import is_free

EXAMPLE = Path(__file__).parents[1] / "examples" / "town"
RULES = ("town.py", "looks.py")
PORT = 8080
START_SECONDS = 180.0
STOP_SECONDS = 40.0


class DemoFailed(Exception):
    """A step of the demo did not do what it should; the text says which and what was seen."""


def main() -> int:
    """Runs the demo in the folder that the command line names; returns the exit code."""
    folder = Path(sys.argv[1]).absolute()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    # What was edited there stays, as does the town's past.
    shutil.copytree(EXAMPLE, folder, copy_function=copy_missing, dirs_exist_ok=True)
    os.chdir(folder)
    os.environ["AGENTWORLD_DATA"] = str(folder / "world")
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print(
            "demo: it runs already, in another terminal, which says its address; Ctrl-C there ends it", file=sys.stderr
        )
        return 1
    stays = False
    try:
        stays = play(folder)
    except (DemoFailed, AgentWorldError, OSError, subprocess.SubprocessError) as error:
        print(f"\ndemo: failed: {error}\nlogs: {folder}/*.log and {folder}/world/nodes/*/log", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print()
    finally:
        if not stays and is_running(folder / "world"):
            run("agentworld", "down")
        fcntl.flock(lock, fcntl.LOCK_UN)  # what is left in the background would keep it
    if not stays:
        print(f"\nThe town has stopped. `make demo` goes on where it was; to begin again, delete {folder}.")
        print("To run a town of your own and change its rules, follow docs/town.md.")
    return 0


def play(folder: Path) -> bool:
    """Lets the town live; returns whether it goes on in the background, or else when somebody has ended it."""
    if is_running(folder / "world"):
        run("agentworld", "down")
    if not Path("world.yaml").exists():
        run("agentworld", "init", "town")
    say("A town starts on this machine")
    started = run("agentworld", "up", "--detach", "--port", str(PORT if is_free(PORT) else 0), "--output", "json")
    gateway = os.environ["AGENTWORLD_GATEWAY"] = json.loads(started)["gateway"]
    # The first time the rules come in before anybody watches; the people go by them.
    rules = start("agentworld", "dev", *RULES, log="rules.log")
    try:
        asyncio.run(until(gateway, "active/", len(RULES), rules))
    finally:
        end(rules)
    folk = start("python", "folk.py", log="folk.log")
    stays = False
    try:
        asyncio.run(until(gateway, "row/town/people/", 1, folk))
        say(
            "Forty people live in it. See them in your browser:",
            f"\n    {gateway}\n",
            "  `Join` makes you one of them, and the slider goes back in time.",
        )
        if sys.stdin.isatty() and sys.stdout.isatty():
            print(f"  Its laws are in {folder / RULES[0]}: each save is in force a moment later. Ctrl-C ends the town.")
            rules = subprocess.Popen(shown("agentworld", "dev", *RULES, "--quiet"))
            try:
                while rules.poll() is None:
                    if folk.poll() is not None:
                        raise DemoFailed(f"the people have stopped: {last_line('folk.log')}")
                    time.sleep(0.2)
                if rules.returncode:
                    raise DemoFailed(f"`agentworld dev` has ended with exit code {rules.returncode}")
            finally:
                end(rules)  # and not killed: it has the terminal to set right
        else:
            report = json.loads(run("agentworld", "verify", "--replay", "--output", "json"))
            down = shlex.join([str(Path(sys.executable).with_name("agentworld")), "down", "--data", f"{folder}/world"])
            say("There is no terminal, so the town lives on in the background. This ends it:", f"\n    {down}\n")
            print(f"demo: ok height={report['height']} state_root={report['state_root']}", flush=True)
            end_with(folder / "world", folk)
            stays = True
    finally:
        if not stays:
            end(folk)
    return stays


async def until(gateway: str, prefix: str, count: int, process: subprocess.Popen[bytes]) -> None:
    """Returns when a process has brought it about that so many keys of the state begin so."""
    deadline = time.monotonic() + START_SECONDS
    async with GatewayClient(gateway, patience=60.0) as client:
        while len(await client.state_entries(prefix, most=count)) < count:
            if process.poll() is not None:
                raise DemoFailed(f"the last command has ended with exit code {process.returncode}")
            if time.monotonic() > deadline:
                raise DemoFailed(f"after {START_SECONDS:.0f} s the world has nothing under {prefix}")
            await asyncio.sleep(0.3)


def end_with(world: Path, process: subprocess.Popen[bytes]) -> None:
    """Leaves behind a process that ends another one when a world stops."""
    if os.fork() == 0:
        os.setsid()
        os.closerange(0, 3)  # whoever reads what the demo prints would wait for this process, too
        try:
            while is_running(world):
                time.sleep(0.2)
            os.kill(process.pid, signal.SIGTERM)
        finally:
            os._exit(0)


def copy_missing(source: str, target: str) -> None:
    """Copies a file unless it is there."""
    if not Path(target).exists():
        shutil.copy(source, target)


def last_line(log: str) -> str:
    """Returns what a command that was started has said last."""
    return Path(log).read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2]


def say(title: str, *lines: str) -> None:
    """Prints a heading and what stands below it."""
    print(f"\n── {title}", *lines, sep="\n", flush=True)


def shown(program: str, *words: str) -> list[str]:
    """Prints a command as a reader would type it, and returns what runs it with this interpreter."""
    print(f"\n$ {shlex.join([program, *words])}", flush=True)
    return [sys.executable, *(["-m", "agentworld_node"] if program == "agentworld" else []), *words]


def run(*words: str) -> str:
    """Runs a command and returns its output; DemoFailed when it fails."""
    result = subprocess.run(shown(*words), capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)
    if result.returncode:
        raise DemoFailed(f"exit code {result.returncode}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


def start(*words: str, log: str) -> subprocess.Popen[bytes]:
    """Starts a command in the background, as a reader would in another terminal."""
    with Path(log).open("wb") as file:
        nothing = subprocess.DEVNULL
        return subprocess.Popen(shown(*words), stdout=file, stderr=file, stdin=nothing, start_new_session=True)


def end(process: subprocess.Popen[bytes]) -> None:
    """Ends a command that was started."""
    process.terminate()
    process.wait(STOP_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
