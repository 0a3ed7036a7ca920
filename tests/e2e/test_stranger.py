"""A client without credentials gets nothing from the pods of a World, even where no NetworkPolicy stops it."""

import asyncio
import contextlib
import signal
import socket
from pathlib import Path
from urllib.parse import urlsplit

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from tests.e2e import kind_access
from tests.e2e.kube import TIMEOUT_SECONDS, Body, RunningWorld
from tests.e2e.traffic import commit
from tests.stranger import Address, Stranger

SECRET = "keeper-of-the-vault"
LISTENING = "0A"


def listening_ports(running: RunningWorld, pod: Body) -> set[int]:
    """Return the TCP ports in the network namespace of a pod, whose processes run on this machine."""
    assert not pod["spec"].get("hostNetwork")
    process, *_ = running.signal(pod["metadata"]["name"], signal.SIGCONT)
    tables = [table.read_text().splitlines()[1:] for table in Path(f"/proc/{process}/net").glob("tcp*")]
    sockets = [line.split() for table in tables for line in table]
    return {int(address.rpartition(":")[2], 16) for _, address, _, state, *_ in sockets if state == LISTENING}


def reachable_addresses(running: RunningWorld, pod: Body) -> list[Address]:
    """Return an address for each port of a pod. NetworkPolicies do not stop this machine at these addresses."""
    namespace, ports = running.namespace, sorted(listening_ports(running, pod))
    if namespace.cluster.provider != "kind":
        return [(pod["status"]["podIP"], port) for port in ports]
    service = kind_access.create_node_port_service(pod, selector=pod["metadata"]["labels"], port=0)
    name = service["metadata"]["name"] = f"stranger-{pod['metadata']['uid']}"
    service["spec"]["ports"] = [{"name": f"port-{port}", "port": port} for port in ports]
    namespace.apply(service, kind_access.create_host_policy(service, namespace.cluster.host_address()))
    stored = namespace.get("service", name)
    host = urlsplit(kind_access.node_port_url(stored, namespace.cluster.first_machine())).hostname
    return [(str(host), port["nodePort"]) for port in stored["spec"]["ports"]]


def is_open(address: Address) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(address, timeout=5):
        return True
    return False


def test_a_stranger_gets_nothing_from_any_port_of_a_default_world(aurora):
    aurora.wait_ready()
    pods = aurora.namespace.find("pods", f"agentworld.dev/world={aurora.name}")
    pods = [pod for pod in pods if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]]
    addresses = [address for pod in pods for address in reachable_addresses(aurora, pod)]
    aurora.wait("all ports are reachable", lambda: all(map(is_open, addresses)))
    url = aurora.gateway_url()

    async def check() -> None:
        async with GatewayClient(url, patience=TIMEOUT_SECONDS) as member:
            world_id = (await member.genesis()).world_id
            keeper = Agent(keys.generate(), world_id=world_id, actor_id=SECRET)
            await commit(member, [keeper.act("agent.register", {"position": [0, 0]})])
            stranger = Stranger(world_id, [SECRET])
            assert not await stranger.try_ports(addresses)
            assert set().union(*stranger.channels.values()) == {"http", "https", "peer"}
            assert not await stranger.accepted_actions(member)

    asyncio.run(check())
