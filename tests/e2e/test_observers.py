"""Observing a world from outside the cluster with an admitted identity, and volume loss."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.ids import peer_id_of
from tests.e2e.api_reader import CommandFailed
from tests.e2e.kube import TIMEOUT_SECONDS, Body, RunningWorld, in_sync
from tests.e2e.test_world import act


def observe(world: RunningWorld, identity: Path) -> Body:
    """Run ``agentworld observe --once`` with the hash and address from the World's status, and return its output.

    Raise CommandFailed if the command fails, for example because no peer responds.
    """
    status = world.status
    origin = ["--world", world.name, "--genesis-hash", status["genesisHash"], "--peer", status["observers"]["address"]]
    origin += ["--identity-file", str(identity)]
    command = [sys.executable, "-m", "agentworld_node", "observe", *origin, "--once", "--output", "json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    if done.returncode != 0:
        raise CommandFailed(done.stderr)
    return dict(json.loads(done.stdout))


async def root_at(url: str) -> str:
    """Return the state root of a node's head block."""
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        return NodeStatus.from_json(await client.status()).head.state_root


def shows_head(world: RunningWorld, url: str, identity: Path) -> bool:
    """Return whether an outside observer sees the gateway's state root. Observers lag slightly behind it."""
    return bool(observe(world, identity)["state_root"] == asyncio.run(root_at(url)))


@pytest.mark.long
def test_outside_observer_sees_the_head_and_a_validator_recovers_from_volume_loss(aurora, tmp_path):
    namespace, url = aurora.namespace, aurora.gateway_url()
    service = {"type": "NodePort", "loadBalancerEndsTls": True}  # this test's clients use plain HTTP
    key, identity = keys.generate(), tmp_path / "observer.pem"
    identity.touch(mode=0o600)
    identity.write_bytes(key.pem())
    network = {"allowedPeers": [peer_id_of(key.public_key)]}
    namespace.patch("aw", "aurora", {"observers": {"replicas": 1, "service": service}, "network": network})
    aurora.wait("observers have an address", lambda: "address" in aurora.status.get("observers", {}))
    asyncio.run(act(url, 20))
    aurora.wait("the head is seen from outside", lambda: shows_head(aurora, url, identity))

    victim = next(pod for pod in aurora.validators() if pod != aurora.leader()[0])
    before = aurora.pod_identities()[victim]
    for kind in ("pvc", "pod"):
        namespace.kubectl("delete", kind, victim, "--wait=false")
    aurora.wait("another pod", lambda: aurora.pod_identities().get(victim, before)[0] != before[0])

    def votes() -> bool:
        node = aurora.node(victim)
        return in_sync(node) and bool(node["signing"]["voting"])

    aurora.wait("it has all blocks and votes again", votes)
    asyncio.run(act(url))
    aurora.wait("the head is seen from outside", lambda: shows_head(aurora, url, identity))

    namespace.patch("aw", "aurora", {"observers": {"replicas": 0}, "network": {"allowedPeers": None}})
    selector = "app.kubernetes.io/component=observer"
    aurora.wait("no observer is left", lambda: not namespace.find("pods,services,deployments", selector))
