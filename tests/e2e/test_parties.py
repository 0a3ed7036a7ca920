"""A shared world in which one party is a World on the cluster and the others are hosts on its network.

E2E_AWAY_SECONDS sets the duration of a party's absence, and E2E_EARLIER=/other/node upgrades the hosts from another
checkout. For example: `E2E_AWAY_SECONDS=3600 make e2e LONG=1 ARGS='-k long_absence'`.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from agentworld_supervisor.world_dir import WorldDir
from tests.e2e.kube import TIMEOUT_SECONDS, Namespace, RunningWorld, own_container, world
from tests.e2e.traffic import Traffic, assert_each_once
from tests.integration import parties
from tests.integration.blackbox.machines import run

NAME = "uni"
NODE_PORT = 30_041
"""Kubernetes assigns node ports this low automatically only when all higher ones are taken."""
AWAY_SECONDS = float(os.environ.get("E2E_AWAY_SECONDS", "60"))
EARLIER = os.environ.get("E2E_EARLIER", "")
"""The ``node`` directory of the version that the hosts start with. If empty, the upgrade is only a restart."""


class Host(parties.Host):
    """A host in its own Linux namespaces, attached to the cluster's bridge.

    All its processes exit with the first process of its PID namespace, which exits at the end of the test.
    """

    def __init__(self, name: str, number: int, folder: Path, *, node_ip: str, stack: ExitStack):
        ip, cable = f"{node_ip.rpartition('.')[0]}.{200 + number}", f"host{os.getpid()}n{number}"
        self.name, self.address, self.folder = name, f"{ip}:4001", folder / name
        self.home = WorldDir(self.folder / "agentworld" / name)
        self.folder.mkdir()
        spaces = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child", "bash", "-c", "echo; read"]
        first = stack.enter_context(subprocess.Popen(spaces, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert first.stdout.readline(), "namespaces are refused here"
        place = f"/proc/{first.pid}/ns"
        inside = (f"--net={place}/net", f"--mount={place}/mnt", f"--pid={place}/pid_for_children")
        self._there = ("nsenter", *inside, f"--wd={self.folder}")
        bridge = json.loads(subprocess.check_output(["ip", "-json", "route", "get", node_ip]))[0]["dev"]
        run("ip", "link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", str(first.pid))
        stack.callback(run, "ip", "link", "delete", cable)
        # A bridge adopts the lowest MAC address of its ports. Use a high one, since the cluster has cached the current
        # one.
        run("ip", "link", "set", cable, "address", f"fe:ff:ff:ff:ff:{number:02x}", "master", bridge, "up")
        steps = ["link set lo up", "link set eth0 up", f"addr add {ip}/24 dev eth0", f"route add default via {node_ip}"]
        run(*self._there, "ip", "-batch", "-", text="\n".join(steps) + "\n")


class SharedWorld:
    """The parties of the shared world. ``agents`` lists the agents whose registration was acknowledged."""

    def __init__(self, namespace: Namespace, hosts: list[Host], node_ip: str):
        self.namespace, self.hosts, self.node_ip = namespace, hosts, node_ip
        self.own = RunningWorld(namespace, NAME)
        self.agents: list[str] = []

    def does(self, host: Host, *words: object) -> dict:
        return asyncio.run(host.does(*words))

    def cluster_gateway(self) -> tuple[str, ...]:
        """Return the options with which a host's command reaches the World's gateway."""
        return "--gateway", f"{self.own.gateway_url()}/#token={self.own.token()}"

    def wait_status(self, what: str, check: Callable[[dict], object]) -> None:
        """Wait until ``check`` accepts the World's status."""
        self.own.wait(what, lambda: bool(check(self.own.status)), pause=1)

    def wait_all_vote(self, count: int) -> None:
        """Wait until the World is Ready and reports ``count`` of ``count`` votes."""
        votes = f"{count}/{count}"
        self.wait_status(
            f"{votes} vote", lambda now: (now["phase"], now["validators"].get("votes")) == ("Ready", votes)
        )

    def found(self) -> None:
        """Found the world from the cards of the World and three hosts, then pin the genesis hash in the World."""
        ada, *others = founders = self.hosts[:3]
        join = {"addresses": [f"{self.node_ip}:{NODE_PORT}"], "service": {"type": "NodePort"}}
        # The hosts are also clients of the World's gateway, which by default admits only its own namespace.
        clients = [{"ipBlock": {"cidr": f"{self.node_ip.rpartition('.')[0]}.0/24"}}]
        self.namespace.apply(world(NAME, worldId="shared", join=join, gateway={"networkPolicyPeers": clients}))
        self.wait_status("a card", lambda now: "card" in now)

        async def meet() -> None:
            cards = await asyncio.gather(*(one.does("card", one.name, "--address", one.address) for one in founders))
            texts = [self.own.status["card"], *(card["card"] for card in cards)]
            founding = await ada.start("bootstrap", "shared", *texts, "--detach")
            while (line := (await founding.stderr.readline()).decode().split())[:2] != ["agentworld", "join"]:
                assert not founding.stderr.at_eof(), "no invitation was printed"
            await asyncio.gather(ada.ended(founding), *(host.does("join", line[2], "--detach") for host in others))

        asyncio.run(meet())
        self.invitation = self.does(ada, "invite")
        pinned = {"genesisHash": self.invitation["genesis_hash"], "peers": self.invitation["peers"]}
        self.namespace.patch("aw", NAME, {"join": pinned})
        self.wait_all_vote(4)

    def act(self, *hosts: Host) -> None:
        """Commit one action through each of these hosts, and one through the cluster's gateway."""

        async def register(host: Host, *where: str) -> None:
            self.agents.append(agent := f"agent-{len(self.agents)}")
            await host.registers(agent, *where)

        async def everywhere() -> None:
            await asyncio.gather(*map(register, hosts), register(hosts[0], *self.cluster_gateway()))

        asyncio.run(everywhere())

    def decide(self, words: list[object], reason: str, first: Host, second: Host) -> None:
        """Prepare a governance document and have two hosts and the World sign it.

        The World signs through the kubectl command that its Progressing condition suggests.
        """
        epoch = self.own.node(f"{NAME}-0")["directory"]["epoch"]
        asyncio.run(first.when(lambda state: all(node["epoch"] >= epoch for node in state["nodes"]), "the last epoch"))
        file = self.does(first, "governance", "prepare", *words)["file"]
        self.does(first, "governance", "sign", file)
        self.does(first, "governance", "submit", file)
        pattern = re.compile(rf"\({reason}\) is waiting for signatures(?:(?!waiting for).)*? Next: kubectl ([^;]*)")
        matches = []

        def has_command() -> bool:
            matches.append(pattern.search(self.namespace.condition("aw", NAME, "Progressing")["message"]))
            return matches[-1] is not None

        self.own.wait(f"{reason} waits", has_command, pause=1)
        assert reason in self.namespace.cluster.kubectl(*matches[-1][1].split(), stdin="")
        asyncio.run(second.signs(reason))

    def await_roll(self) -> None:
        """Wait until the World's validator runs the image tagged ``second`` and all four validators vote."""

        def has_new_image() -> bool:
            pod = self.namespace.get("pod", f"{NAME}-0")
            return own_container(pod)["image"].endswith(":second")

        self.own.wait("its turn has come", has_new_image, seconds=4 * TIMEOUT_SECONDS, pause=3)
        self.wait_all_vote(4)

    def verify(self, *hosts: Host) -> None:
        """Replay the world at these hosts and at the cluster, and check that each has every acknowledged action."""

        async def at(host: Host, *where: str) -> None:
            async def has_all() -> bool:
                now = await host.prints("events", "agent.registered", *where, "-o", "json")
                return {json.loads(line)["agent_id"] for line in now.splitlines()} >= {*self.agents}

            await parties.until(has_all, f"{host.name} {where} has all agents", pause=parties.PAUSE_SECONDS)
            await host.does("verify", "--replay", *where, "--genesis-hash", self.invitation["genesis_hash"])

        async def everywhere() -> None:
            await asyncio.gather(*map(at, hosts), at(hosts[0], *self.cluster_gateway()))

        asyncio.run(everywhere())


@pytest.fixture
def shared(namespace: Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SharedWorld]:
    if namespace.cluster.provider != "local":
        pytest.skip("hosts can join only the local provider's network; run `CLUSTER_PROVIDER=local make e2e` as root")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)  # for the kubectl plugin
    addresses = namespace.cluster.first_machine()["status"]["addresses"]
    node_ip = next(item["address"] for item in addresses if item["type"] == "InternalIP")
    with ExitStack() as stack:
        names = ("ada", "bo", "cy", "di")
        hosts = [Host(name, number, tmp_path, node_ip=node_ip, stack=stack) for number, name in enumerate(names)]
        yield SharedWorld(namespace, hosts, node_ip)
    for log in sorted(tmp_path.glob("*/agentworld/*/supervisor.log")):
        print(f"\n=== {log}\n{log.read_text()[-2000:]}")
    # The next test needs the node port.
    namespace.kubectl("delete", "aw", NAME, "--ignore-not-found")
    namespace.kubectl("delete", "service", f"{NAME}-0-p2p", "--ignore-not-found")


def test_world_as_a_party_founds_rotates_its_key_and_signs_admission_and_removal(shared):
    (ada, bo, cy, di), namespace = shared.hosts, shared.namespace
    shared.found()
    pods = shared.own.pod_identities()
    assert not namespace.find("leases,roles", f"agentworld.dev/world={NAME}")
    shared.act(ada, bo, cy)

    first = namespace.status("awk", f"{NAME}-0")["activeKeyId"]
    namespace.patch("awk", f"{NAME}-0", {"generation": 2})
    shared.does(di, "join", shared.invitation["invitation"], "--as", di.name, "--address", di.address, "--detach")

    def signs_with_another() -> bool:
        return shared.own.node(f"{NAME}-0").get("signing", {}).get("active_key_id") not in (None, first)

    shared.own.wait("it signs with a new key, which nobody has signed for by hand", signs_with_another, pause=1)

    shared.decide(["admit", di.folder / "di.card"], "admit di", ada, bo)
    shared.wait_all_vote(5)
    shared.act(di)

    shared.decide(["remove", "cy"], "remove cy", bo, di)
    shared.wait_all_vote(4)
    assert [row["name"] for row in shared.own.status["parties"]] == ["ada", "bo", "di", NAME]
    shared.act(ada)
    shared.verify(ada, bo, di)
    assert shared.own.pod_identities() == pods


@pytest.mark.long
def test_party_is_rolled_or_drainable_only_while_the_quorum_does_not_need_it(shared):
    (ada, bo, cy, _), namespace, pod = shared.hosts, shared.namespace, f"{NAME}-0"
    namespace.cluster.build_images("second", "node")
    shared.found()

    def may_be_drained() -> bool:
        return namespace.status("pdb", f"{NAME}-validators")["disruptionsAllowed"] > 0

    shared.own.wait("its machine may be drained", may_be_drained)
    shared.does(cy, "down")
    shared.own.wait("the budget holds its pod", lambda: not may_be_drained())
    before = shared.own.pod_identities()[pod]
    namespace.patch("aw", NAME, {"image": {"tag": "second"}})
    with Traffic(shared.own.gateway_url()) as traffic:
        waits = rf"quorum needs {pod} [^:]*: cy-0"
        shared.own.wait(
            waits, lambda: bool(re.search(waits, namespace.condition("aw", NAME, "Progressing")["message"]))
        )
        assert shared.own.pod_identities()[pod] == before
        shared.does(cy, "up", "--detach")
        shared.await_roll()
    assert (traffic.refused, bool(traffic.committed)) == ([], True)
    shared.own.wait("its machine may be drained again", may_be_drained)
    shared.act(ada, bo, cy)
    assert_each_once(shared.own.gateway_url(), traffic.committed)
    shared.verify(ada, bo, cy)


@pytest.mark.long
@pytest.mark.timeout(3600 + AWAY_SECONDS)
def test_shared_world_survives_equivocation_upgrades_of_all_parties_and_a_long_absence(shared):
    ada, bo, cy, di = shared.hosts
    shared.namespace.cluster.build_images("second", "node")
    for host in shared.hosts:
        host.code = EARLIER
    shared.found()
    shared.does(di, "join", shared.invitation["invitation"], "--as", di.name, "--address", di.address, "--detach")
    shared.decide(["admit", di.folder / "di.card"], "admit di", ada, bo)
    shared.wait_all_vote(5)
    shared.act(*shared.hosts)

    shared.does(cy, "down")
    asyncio.run(parties.vote_twice(cy, ada))
    shared.decide(["remove", "cy"], "remove cy", bo, di)
    shared.wait_all_vote(4)

    for host, other in ((ada, bo), (bo, di), (di, ada)):
        shared.does(host, "down")
        shared.act(other)
        host.code = ""
        shared.does(host, "up", "--detach")
        asyncio.run(host.when(lambda state: state["voting"] == 4, "all vote"))
        shared.act(host)
    shared.namespace.patch("aw", NAME, {"image": {"tag": "second"}})
    shared.await_roll()

    shared.does(bo, "down")
    back = time.monotonic() + AWAY_SECONDS
    while time.monotonic() < back:
        shared.act(ada, di)
        time.sleep(20)
    shared.does(bo, "up", "--detach")
    shared.wait_all_vote(4)
    shared.does(ada, "down")  # the next block now needs the vote of the host that returned
    shared.act(bo)
    shared.does(ada, "up", "--detach")
    shared.verify(ada, bo, di)
    print(f"{len(shared.agents)} actions were acknowledged")
