"""WebAssembly modules on Kubernetes: loading from the genesis, and an upgrade under traffic."""

import asyncio
import base64
from pathlib import Path

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.signing import Ed25519Signer
from tests.counter import activate_counter, total
from tests.e2e.kube import TIMEOUT_SECONDS, RunningWorld
from tests.e2e.test_keys import active_key_id
from tests.e2e.test_world import verify_status
from tests.e2e.traffic import Traffic, assert_each_once, commit

ADDS = 20


def governance_key(aurora: RunningWorld, folder: Path) -> Ed25519Signer:
    """Load the active governance key from its Secret, as an administrator with read access would."""
    name = "aurora-governance"
    rows = aurora.namespace.status("awk", name)["keys"]
    generation = next(row["generation"] for row in rows if row["keyId"] == active_key_id(aurora, name))
    secret = aurora.namespace.get("secret", f"{name}-g{generation}")
    path = folder / "governance.pem"
    path.touch(mode=0o600)
    path.write_bytes(base64.b64decode(secret["data"]["private.pem"]))
    return keys.load(path)


async def add(url: str) -> list[str]:
    """Have a new agent increment the counter ADDS times, and return the ids of the committed actions."""
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        signer = keys.generate()
        agent = Agent(signer, world_id=(await client.genesis()).world_id, actor_id=f"adder-{signer.key_id[:12]}")
        actions = [agent.act("agent.register", {"position": [0, 0]})]
        actions += [agent.act("counter.add", {"by": 1}) for _ in range(ADDS)]
        return await commit(client, actions)


def test_genesis_module_runs_and_is_upgraded_under_traffic(aurora, tmp_path):
    signer = governance_key(aurora, tmp_path)
    url = aurora.gateway_url()
    with Traffic(url) as traffic:
        acknowledged = asyncio.run(add(url))
        asyncio.run(activate_counter(url, signer, "1.1.0"))
        acknowledged += asyncio.run(add(url))
    assert asyncio.run(total(url)) == [2 * ADDS, 2 * ADDS]
    assert_each_once(url, [*traffic.committed, *acknowledged])
    assert verify_status(aurora, url).genesis_hash == aurora.status["genesisHash"]
    aurora.wait_ready()
