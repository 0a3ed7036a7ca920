"""Key rotation and revocation in a running world: no lost action, no pod restart, and recovery from crashes.

E2E_ROTATIONS sets how often every validator key is rotated under traffic. The requirement is 20, which takes several
minutes.
"""

import asyncio
import base64
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

import pytest

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.manifests.resources import API_VERSION
from agentworld_core.messages import Revocation
from agentworld_core.signing import Ed25519Signer, add_signature
from agentworld_util.clock import unix_ms
from tests.e2e.kube import TIMEOUT_SECONDS, RunningWorld, metrics, wait_until, world
from tests.e2e.test_world import act, verify
from tests.e2e.traffic import Traffic, assert_each_once

KEY = "aurora-1"
CONFIRM_SECONDS = 55
"""The timeout for a revocation to reach all nodes.

An idle machine needs under 5 s. The limit is below a minute, after which periodic anti-entropy would spread it anyway.
"""
ROTATIONS = int(os.environ.get("E2E_ROTATIONS", "3"))
REVOCATIONS = 50


def rotate(aurora: RunningWorld, key: str = KEY) -> tuple[str, int]:
    """Request the next generation of a key. Return the currently active key id and the requested generation."""
    resource = aurora.namespace.get("awk", key)
    generation = resource["spec"].get("generation", 1) + 1
    aurora.namespace.patch("awk", key, {"generation": generation})
    return resource["status"]["activeKeyId"], generation


def active_key_id(aurora: RunningWorld, key: str = KEY) -> str:
    """Return the active key id from the MembershipKey's status, or "" if it has none."""
    return str(aurora.namespace.status("awk", key).get("activeKeyId") or "")


def test_an_agent_key_is_replaced_and_then_banned(aurora):
    url, namespace = aurora.gateway_url(), aurora.namespace
    old, new = keys.generate(), keys.generate()
    agent_id = f"agent-{old.key_id[:12]}"

    async def is_accepted(signer: Ed25519Signer, kind: str, **payload: Any) -> bool:
        async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
            action = Agent(signer, world_id="aurora", actor_id=agent_id).act(kind, payload)
            [receipt] = await client.submit([action], wait=True)
        return bool(receipt.get("ok"))

    def apply(**change: Any) -> str:
        spec = {"world": "aurora", "agentId": agent_id, **change}
        metadata = {"name": agent_id}
        namespace.apply({"apiVersion": API_VERSION, "kind": "AgentKey", "metadata": metadata, "spec": spec})
        namespace.kubectl("wait", f"agentkey/{agent_id}", "--for=condition=Ready", f"--timeout={TIMEOUT_SECONDS}s")
        return str(namespace.condition("agentkey", agent_id, "Ready")["reason"])

    assert asyncio.run(is_accepted(old, "agent.register", position=[0, 0]))
    assert apply(publicKey=new.public_key.hex()) == "KeyAssigned"
    assert [asyncio.run(is_accepted(signer, "agent.move", to=[1, 1])) for signer in (old, new)] == [False, True]
    assert apply(banned=True) == "AgentBanned"
    aurora.wait_reasons("KeyAssigned", "AgentBanned")
    namespace.kubectl("delete", "agentkey", agent_id)
    assert not asyncio.run(is_accepted(new, "agent.register", position=[0, 0]))

    # The limits of the World take the same path through proposals.
    limits = '{"spec": {"governance": {"fuelLimit": 20000000, "maxStateBytes": 268435456}}}'
    namespace.kubectl("patch", "aw", "aurora", "--type=merge", "-p", limits)
    namespace.kubectl("wait", "aw/aurora", "--for=condition=LimitsApplied", f"--timeout={TIMEOUT_SECONDS}s")
    assert "the fuel limit is 20000000" in namespace.condition("aw", "aurora", "LimitsApplied")["message"]
    asyncio.run(verify(url))


def governance_key(aurora: RunningWorld) -> Ed25519Signer:
    """Return the active governance key, read from its Secret as docs/guides/deploying-rules.md describes."""
    rows = aurora.namespace.status("awk", "aurora-governance")["keys"]
    generation = next(row["generation"] for row in rows if row["state"] == "Active")
    secret = aurora.namespace.get("secret", f"aurora-governance-g{generation}")
    return Ed25519Signer.from_pem(base64.b64decode(secret["data"]["private.pem"]))


async def revoke(node: GatewayClient, key_id: str, governance: Ed25519Signer) -> None:
    """Sign the revocation of a key and submit it to one node."""
    statement = Revocation(
        world_id="aurora",
        key_id=key_id,
        reason="stolen",
        revoked_at_ms=unix_ms(),
        requester_id="aurora-governance",
        signatures=(),
    )
    await node.publish_revocation(add_signature(statement, governance))


async def wait_until_revoked(node: GatewayClient, key_id: str, after: int) -> None:
    """Wait until a node's audit log has an entry about the key after entry number ``after``."""
    while key_id not in [entry["about"].get("key_id") for entry in (await node.audit(after))[0]]:  # noqa: ASYNC110
        await asyncio.sleep(0.02)  # the audit log can only be polled


async def measure_propagation(urls: Sequence[str], governance: Ed25519Signer) -> list[float]:
    """Revoke keys one by one, rotating through the nodes, and return the seconds each took to reach all nodes."""
    took = []
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(GatewayClient(url, patience=TIMEOUT_SECONDS)) for url in urls]
        for number in range(REVOCATIONS):
            key_id = keys.generate().key_id
            newest = [(await node.audit())[1] for node in nodes]
            began = time.monotonic()
            async with asyncio.timeout(CONFIRM_SECONDS):
                await revoke(nodes[number % len(nodes)], key_id, governance)
                await asyncio.gather(
                    *(wait_until_revoked(node, key_id, after) for node, after in zip(nodes, newest, strict=True))
                )
            took.append(time.monotonic() - began)
    return took


@pytest.mark.long
def test_revocation_submitted_to_one_node_reaches_all_others(aurora, capsys):
    urls = list(aurora.urls(gateways=True).values())
    took = sorted(asyncio.run(measure_propagation(urls, governance_key(aurora))))
    assert len(took) == REVOCATIONS
    median, slowest = took[len(took) // 2], took[-1]  # with 50 samples, the maximum is the 99th percentile
    with capsys.disabled():
        print(
            f" {REVOCATIONS} revocations at all {len(urls)} nodes: median {median:.2f} s, p99 {slowest:.2f} s ", end=""
        )


def wait_for_metrics(aurora: RunningWorld, url: str) -> dict[str, float]:
    """Return the metrics of a running node, retrying until it responds."""
    series: dict[str, float] = {}

    def has_answered() -> bool:
        series.update(metrics(url))
        return bool(series)

    aurora.wait(f"metrics of {url}", has_answered)
    return series


def refused_votes(aurora: RunningWorld) -> dict[str, float]:
    """Return the counters of rejected votes of all validators, keyed by pod name and series."""
    counters = {}
    for name, url in aurora.urls().items():
        refused = {
            series: n
            for series, n in wait_for_metrics(aurora, url).items()
            if "messages_refused" in series and "vote" in series
        }
        counters |= {f"{name} {series}": n for series, n in refused.items()}
    return counters


@pytest.mark.long
def test_all_validator_keys_are_rotated_repeatedly_without_a_failed_action_or_vote(aurora, capsys):
    aurora.wait_ready()
    pods, refused = aurora.pod_identities(), refused_votes(aurora)
    left = dict.fromkeys(aurora.validators(), ROTATIONS)

    def all_rotated() -> bool:
        """Request the next rotation of each key that has finished its last one. Return whether all are done."""
        for resource in aurora.namespace.find("awk"):
            name, rows = resource["metadata"]["name"], resource["status"].get("conditions", [])
            rotating = next((row for row in rows if row["type"] == "Rotating"), {})
            done = rotating.get("observedGeneration") == resource["metadata"]["generation"]
            if name in left and done and rotating["reason"] in ("AsExpected", "Overlap"):
                if left[name] == 0:
                    del left[name]
                else:
                    aurora.namespace.patch("awk", name, {"generation": resource["spec"].get("generation", 1) + 1})
                    left[name] -= 1
        return not left

    url = aurora.gateway_url()
    with Traffic(url) as traffic:
        took = aurora.wait("all keys are rotated", all_rotated, seconds=TIMEOUT_SECONDS * (1 + ROTATIONS))
        seen = len(traffic.committed)
        aurora.wait("actions go on", lambda: len(traffic.committed) > seen)
    assert traffic.refused == []
    assert refused_votes(aurora) == refused
    assert aurora.pod_identities() == pods
    assert_each_once(url, traffic.committed)
    asyncio.run(verify(url))
    with capsys.disabled():
        print(f" {ROTATIONS} rotations of {len(pods)} keys in {took:.0f} s, {len(traffic.committed)} actions ", end="")


def secret_exists(aurora: RunningWorld, generation: int) -> bool:
    return any(item["metadata"]["name"] == f"{KEY}-g{generation}" for item in aurora.namespace.find("secrets"))


def state_of(aurora: RunningWorld, generation: int) -> str:
    rows = {row["generation"]: row["state"] for row in aurora.namespace.status("awk", KEY).get("keys", [])}
    return str(rows.get(generation, ""))


STEPS: dict[str, Callable[[RunningWorld, int], Any]] = {
    "asked": lambda aurora, _generation: True,
    "key made": secret_exists,
    "directory submitted": lambda aurora, generation: state_of(aurora, generation) in ("Pending", "Trusted", "Active"),
    "trusted": lambda aurora, generation: state_of(aurora, generation) in ("Trusted", "Active"),
    "active": lambda aurora, generation: state_of(aurora, generation) == "Active",
}


@pytest.mark.parametrize(
    "step", [step if step == "directory submitted" else pytest.param(step, marks=pytest.mark.long) for step in STEPS]
)
def test_rotation_completes_when_the_operator_is_killed_at_any_step(aurora, step):
    generations = [row["generation"] for row in aurora.namespace.status("awk", KEY).get("keys", [])]
    old, requested = rotate(aurora)
    generation = max(
        requested, max(generations, default=0) + 1
    )  # the replacement of a revoked key has used up a generation
    wait_until(step, lambda: bool(STEPS[step](aurora, generation)), explain=aurora.namespace.explain)
    aurora.namespace.cluster.kill_operator()
    aurora.wait("the rotation ends", lambda: state_of(aurora, generation) == "Active")
    aurora.wait(
        "the node signs with the new key",
        lambda: aurora.node(KEY).get("signing", {}).get("active_key_id") == active_key_id(aurora) != old,
    )
    asyncio.run(act(aurora.gateway_url()))


def test_invalid_user_supplied_key_is_reported_with_the_name_of_its_secret(namespace):
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "mine"},
        "stringData": {"private.pem": "this is no key"},
    }
    key = {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "MembershipKey",
        "metadata": {"name": "own"},
        "spec": {"world": "careful", "purpose": "Validator", "validator": "careful-0", "secretRef": {"name": "mine"}},
    }
    namespace.apply(secret, key, world("careful", validators={"replicas": 1}))
    wait_until(
        "a condition that names the Secret",
        lambda: "mine" in namespace.condition("awk", "own", "Ready").get("message", ""),
        explain=namespace.explain,
    )
    assert namespace.condition("awk", "own", "Ready")["status"] == "False"
