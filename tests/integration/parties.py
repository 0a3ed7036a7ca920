"""Scenario: parties on separate hosts run a shared world, using only the documented commands.

The hosts are network namespaces. ``python -m tests.integration.parties FOLDER [SECONDS]`` keeps one party offline for
that many seconds, and also replaces an unreachable party by its copy.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from agentworld_cli.app import NO_ANSWER
from agentworld_core.codec import encode
from agentworld_core.consensus.height import draft_vote
from agentworld_core.ids import topic
from agentworld_core.messages import PREVOTE, Round
from agentworld_core.signing import sign
from agentworld_node.network.interface import Peer
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_supervisor.world_dir import WorldDir
from tests import processes
from tests.integration.blackbox.isolation import is_inside, run_inside
from tests.integration.blackbox.machines import NAMESPACES, open_network, run
from tests.integration.worlds import CLI, SECONDS, resource
from tests.waiting import until

BEGAN = time.monotonic()
PAUSE_SECONDS = 0.5


def say(what: str) -> None:
    print(f"{time.monotonic() - BEGAN:5.0f} s  {what}", flush=True)


class Host:
    """The machine of one party. Its gateway is reachable only from that machine."""

    code: str = ""
    """The ``node`` directory of another version, which this host runs instead of this checkout."""

    def __init__(self, name: str, number: int, folder: Path):
        self.name, self.address, self.folder = name, f"198.18.0.{10 + number}:4001", folder / name
        self.home = WorldDir(self.folder / "agentworld" / name)
        self.folder.mkdir()
        self._there = ("nsenter", f"--net={NAMESPACES / name}")
        run("ip", "netns", "add", name)
        run("ip", "link", "add", f"to-{name}", "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", f"to-{name}", "master", "hub", "up")
        run(*self._there, "ip", "addr", "add", f"{self.address.partition(':')[0]}/24", "dev", "eth0")
        for device in ("eth0", "lo"):
            run(*self._there, "ip", "link", "set", device, "up")

    def _environment(self) -> dict[str, str]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("AGENTWORLD_")}
        return environment | {"XDG_DATA_HOME": str(self.folder)} | ({"PYTHONPATH": self.code} if self.code else {})

    async def start(self, *words: object) -> asyncio.subprocess.Process:
        return await processes.create_subprocess_exec(
            *self._there,
            *CLI,
            *map(str, words),
            cwd=self.folder,
            env=self._environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    async def ended(self, process: asyncio.subprocess.Process) -> tuple[str, str]:
        """Wait for a command, assert that it succeeded, and return its stdout and stderr."""
        out, err = await asyncio.wait_for(process.communicate(), SECONDS)
        assert process.returncode == 0, f"{self.name}: {out.decode()} {err.decode()}"
        return out.decode(), err.decode()

    async def tries(self, *words: object) -> subprocess.CompletedProcess[str]:
        """Run ``agentworld`` on this host, and return its result even if it fails."""
        command = [*self._there, *CLI, *words]
        return await asyncio.to_thread(processes.run, command, cwd=self.folder, env=self._environment())

    async def prints(self, *words: object) -> str:
        """Run ``agentworld`` on this host, assert that it succeeds, and return its stdout."""
        result = await self.tries(*words)
        assert result.returncode == 0, f"{self.name}: {result}"
        return result.stdout

    async def does(self, *words: object) -> Any:
        """Run ``agentworld`` on this host and return its JSON output."""
        return json.loads(await self.prints(*words, "-o", "json"))

    async def registers(self, agent: str, *where: str) -> None:
        """Register an agent and wait for the commit. Retry while the outcome is unknown, as the command advises."""
        words = ("submit", *where, "--nonce", time.time_ns() // 1000, "--agent", agent, "agent.register")

        async def is_committed() -> bool:
            result = await self.tries(*words, '{"position": [0, 0]}')
            assert result.returncode in (0, NO_ANSWER), f"{self.name}: {result}"
            return result.returncode == 0

        await until(is_committed, f"{self.name} has committed the action of {agent}")

    async def when(self, check: Callable[[Any], Any], what: str) -> Any:
        """Poll the world's state from ``agentworld status`` until `check` returns a true value, and return that."""
        state: Any = None

        async def look() -> Any:
            nonlocal state
            await asyncio.sleep(PAUSE_SECONDS)
            state = (await self.does("status"))["local_world"]
            return check(state) or None

        try:
            return await until(look, f"{what} at {self.name}")
        except AssertionError as error:
            raise AssertionError(f"{error}: {state}") from None

    async def catches_up_with(self, other: Host) -> None:
        """Wait until all nodes of this host have the blocks that the gateway of `other` has now."""
        height = (await other.does("status"))["head"]["height"]
        await self.when(lambda state: all(node["height"] >= height for node in state["nodes"]), f"block {height}")

    async def wait_until_refused(self) -> None:
        """Wait until the status says that all other parties refuse this one."""

        async def is_refused() -> bool:
            return "refused by its peers" in " ".join((await self.tries("status")).stdout.split())

        await until(is_refused, f"{self.name} is refused", pause=PAUSE_SECONDS)

    async def signs(self, reason: str) -> None:
        """Wait for a document that needs signatures, and sign it with the command that the status suggests."""
        pattern = re.compile(
            rf"\({reason}\) is waiting for signatures(?:(?!waiting for).)*? Next: agentworld ([^;\n]*)"
        )
        found = await self.when(lambda state: pattern.search("\n".join(state["notes"])), f"{reason} waits")
        await self.does(*found[1].split())


class World:
    """The hosts of a shared world, and the agents whose registration they have acknowledged."""

    def __init__(self, folder: Path, names: tuple[str, ...], first: int = 0):
        self.hosts = [Host(name, number, folder) for number, name in enumerate(names, first)]
        self.agents: list[str] = []

    async def act(self, *hosts: Host) -> None:
        for host in hosts:
            agent = f"agent-{len(self.agents)}"
            await host.registers(agent)
            self.agents.append(agent)

    async def decide(self, words: list[object], reason: str, first: Host, *others: Host) -> None:
        """Prepare, sign and submit a governance change on `first`, and let the others sign it."""
        file = (await first.does("governance", "prepare", *words))["file"]
        await first.does("governance", "sign", file)
        await first.does("governance", "submit", file)
        for host in others:
            await host.signs(reason)

    async def found(self, first: Host, *others: Host) -> None:
        """Found the world on `first`, and let the others join it by invitation."""
        hosts = [first, *others]
        said = [("--address", host.address) if host.address else () for host in hosts]
        cards = await asyncio.gather(*(host.does("card", host.name, *at) for host, at in zip(hosts, said, strict=True)))
        founding = await first.start("bootstrap", "shared", *(card["card"] for card in cards), "--detach")
        while (line := (await founding.stderr.readline()).decode().split())[:2] != ["agentworld", "join"]:
            assert not founding.stderr.at_eof(), "no invitation was printed"
        # The parties that are not needed for the signature threshold join after the world has started.
        joining = [await host.start("join", line[2], "--detach") for host in others[: len(hosts) // 2]]
        await asyncio.gather(*(host.ended(one) for host, one in zip(hosts, [founding, *joining], strict=False)))
        for host in others[len(joining) :]:
            await host.does("join", line[2], "--detach")


async def vote_twice(cheat: Host, witness: Host) -> None:
    """Equivocate with the keys of a stopped party, until the witness has evidence of it."""
    home, name = cheat.home, f"{cheat.name}-0"
    network = TlsNetwork(NetworkConfig(seed=home.identity(name).seed))
    await network.start()
    network.set_peers([Peer("", (witness.address,))])

    async def is_proven() -> bool:
        status = await witness.does("status")
        for letter in "ab":
            place = {"height": status["head"]["height"] + 1, "round_": Round(0, 0), "phase": PREVOTE}
            vote = draft_vote(home.last_directory(), validator_id=name, block_hash=letter * 64, **place)
            await network.publish(topic("shared", "consensus.vote"), encode(sign(vote, home.signers(name)[1])))
        return bool(status["evidence"])

    try:
        await until(is_proven, "two votes are proven", pause=PAUSE_SECONDS)
    finally:
        await network.stop()


async def name_an_administrator(ada: Host, *others: Host) -> list[str]:
    """Make ada an administrator by proposal, and check that she cannot grant resources before it is approved.

    Return the ids of the agents that were registered to author and approve the proposal.
    """
    key = next(ada.home.folder.glob("keys/*governance*/g1.pem"))
    grant = ("resource.grant", '{"agent_id": "agent-0", "kind": "gold", "amount": 5}')
    changes = {"patch": [{"set": {"path": ["administrators"], "value": [ada.name]}}]}
    (ada.folder / "changes.json").write_text(json.dumps(changes))
    number = (await ada.does("proposal", "create", "changes.json"))["proposal"]
    said = await ada.prints("proposal", "dry-run", number)
    assert "2 of bo, cy, di " in said, said
    author = (await ada.does("proposal", "show", number))["author"]
    for host in others:
        refusal = await ada.tries("submit", "--key", key, "--agent", author, *grant)
        assert "for administrators" in refusal.stdout + refusal.stderr, refusal
        await host.catches_up_with(ada)
        await host.does("proposal", "approve", number)
    await others[-1].does("proposal", "apply", number)
    await ada.catches_up_with(others[-1])
    await ada.does("submit", "--key", key, "--agent", author, *grant)
    return [author, *(item["approver"] for item in (await ada.does("proposal", "show", number))["approvals"])]


async def run_five_parties(world: World, away_seconds: float) -> None:
    """Run the main scenario: founding, an outage, a key rotation, an admission, an expulsion and restarts."""
    ada, bo, cy, di, eve = world.hosts
    await world.found(ada, bo, cy, di)
    for host in (ada, bo, cy, di):
        await host.when(lambda state: state["voting"] == 4 and state["settled"], "all four vote")
    await world.act(ada, bo, cy, di)
    say("founded: four vote, and each has taken an action")

    for words in (("time", "--speed", "10"), ("reset", "--yes")):
        refusal = await ada.tries(*words)
        assert "shared world" in refusal.stderr, refusal
    world.agents += await name_an_administrator(ada, bo, cy)

    await di.does("down")
    left = time.monotonic()
    key = resource("MembershipKey", "bo-0", world="bo", validator="bo-0", generation=2)
    (bo.folder / "key.yaml").write_text(yaml.safe_dump(key))
    await bo.does("apply", "-f", "key.yaml")
    invitation = (await bo.does("invite"))["invitation"]
    _, said = await eve.ended(await eve.start("join", invitation, "--as", "eve", "--address", eve.address, "--detach"))
    assert "lists these parties" in said
    assert "has signed, has voted" in said
    for host in (ada, bo, cy):
        await host.when(lambda state: state["epoch"] == 2 and not state["pending_epoch"], "the new key is trusted")
    await world.decide(["admit", eve.folder / "eve.card"], "admit eve", ada, bo, cy)
    await eve.when(lambda state: (state["voting"], state["members"]) == (4, 5), "the fifth votes")
    await world.act(eve, ada)
    say("one is away, and a fifth is admitted")
    while time.monotonic() - left < away_seconds:
        await world.act(world.hosts[len(world.agents) % 3])
        await asyncio.sleep(20)
    await di.does("up", "--detach")
    await di.when(lambda state: state["voting"] == 5, "all five vote")
    await bo.when(lambda state: state["nodes"][0]["active_key_id"] == bo.home.signers("bo-0")[2].key_id, "it rotates")
    await world.act(di)
    say("it is back, and another has rotated its key meanwhile")

    await cy.does("down")
    await vote_twice(cy, ada)
    await bo.when(lambda state: "governance prepare remove cy" in "".join(state["problems"]), "the proof is told")
    await world.decide(["remove", "cy"], "remove cy", bo, di, eve)
    await ada.when(lambda state: state["members"] == 4 and not state["problems"], "the cheat is out")
    await cy.tries("up", "--detach")
    await cy.wait_until_refused()
    say("one has voted twice, and is thrown out")

    for host in (ada, bo, di, eve):
        await host.when(lambda state: state["voting"] == 4, "the world can lack it")
        await host.does("down")
        await world.act(bo if host is ada else ada)
        await host.does("up", "--detach")
    say("each has stopped and started while the world went on")

    pinned = (await ada.does("invite"))["genesis_hash"]
    for host in (ada, bo, di, eve):
        await host.catches_up_with(ada)
        await host.does("verify", "--replay", "--genesis-hash", pinned)
        events = await host.prints("events", "agent.registered", "-o", "json")
        assert [json.loads(line)["agent_id"] for line in events.splitlines()] == world.agents
    say(f"the members replay it, with all {len(world.agents)} actions that were acknowledged")


async def start_copy(original: Host, spare: Host) -> None:
    """Copy the directory of an idle party to another host, and start it there."""
    shutil.rmtree(spare.home.folder.parent, ignore_errors=True)
    spare.home.folder.parent.mkdir()
    # The running original replaces its status and lease files, so their temporary files can vanish during the copy.
    ignored = shutil.ignore_patterns(".*", "*.sock", "*.json.[0-9]*")
    shutil.copytree(original.home.folder, spare.home.folder.with_name(original.name), ignore=ignored)
    await spare.does("up", "--detach")


async def replace_and_return(world: World, witness: Host, original: Host, spare: Host) -> None:
    """Recover a party whose host is cut off but keeps running, and then let the original take its place again."""
    run("ip", "link", "set", f"to-{original.name}", "nomaster")
    await start_copy(original, spare)
    await original.tries("submit", "--agent", "unheard", "agent.register", '{"position": [0, 0]}')
    await world.act(spare, witness)
    say("a copy has replaced an unreachable party")
    run("ip", "link", "set", f"to-{original.name}", "master", "hub")
    await original.when(lambda state: "has taken its place" in "".join(state["problems"]), "it is refused")
    await world.act(spare)
    await spare.does("down")
    await world.act(witness, original)
    say("the original is back")


async def run_two_parties(folder: Path, *, with_recovery: bool) -> None:
    """Run a world of two parties, one of which is behind NAT and has no public address."""
    world = World(folder, ("fay", "gus"), first=20)
    fay, gus = world.hosts
    gus.address = ""
    await world.found(fay, gus)
    for host in world.hosts:
        await host.when(lambda state: state["voting"] == 2 and state["settled"], "both vote")
    await world.act(fay)
    await gus.catches_up_with(fay)
    spare = Host("spare", 22, folder)
    await start_copy(gus, spare)
    await spare.when(lambda state: "the original world is alive" in "".join(state["problems"]), "the copy stays apart")
    await world.act(gus)
    assert (await spare.does("status"))["head"]["height"] < (await gus.does("status"))["head"]["height"]
    await spare.does("down")
    say("a drill has stayed apart")
    if with_recovery:
        await replace_and_return(world, fay, gus, spare)
    for host in world.hosts:
        assert not (await host.does("status"))["evidence"]
        await host.does("down")
    say("two friends have a world")


@contextmanager
def print_logs_on_failure(folder: Path) -> Iterator[None]:
    try:
        yield
    except BaseException:
        for log in sorted(
            (*folder.glob("*/agentworld/*/supervisor.log"), *folder.glob("*/agentworld/*/nodes/*-0/log"))
        ):
            print(f"\n=== {log}\n{log.read_text()[-2000:]}")
        raise


def main(folder: Path, away_seconds: float) -> None:
    open_network()
    with print_logs_on_failure(folder):
        asyncio.run(run_two_parties(folder, with_recovery=away_seconds > 0))
        asyncio.run(run_five_parties(World(folder, ("ada", "bo", "cy", "di", "eve")), away_seconds))


if __name__ == "__main__":
    if not is_inside():
        sys.exit(run_inside("tests.integration.parties", sys.argv[1:]))
    main(Path(sys.argv[1]).absolute(), float(sys.argv[2]) if sys.argv[2:] else 0.0)
