"""A world of real processes with example modules in its genesis: actions, replay, archives and a joining node."""

from __future__ import annotations

import json
import re
from pathlib import Path

from agentworld_client.submit import Agent
from agentworld_core.messages import ActionEnvelope
from tests.counter import total
from tests.integration.worlds import LocalWorld, agents, registrations, run_cli, run_json, verify, world

EXAMPLES = Path(__file__).parents[2] / "examples" / "modules"
MODULES = [
    {"moduleId": name, "version": "1.0.0", "artifact": {"configMapKeyRef": {"name": name, "key": f"{name}.wasm"}}}
    for name in ("counter", "market")
]


def copy_modules(folder: Path) -> None:
    """Copy the example modules next to the manifests, into the directories that stand in for their ConfigMaps."""
    for name in ("counter", "market"):
        (folder / name).mkdir()
        for file in (f"{name}.wasm", "manifest.json"):
            (folder / name / file).write_bytes((EXAMPLES / name / file).read_bytes())


def adds(actor: Agent, count: int) -> list[ActionEnvelope]:
    return [actor.act("counter.add", {"by": 2}) for _ in range(count)]


async def test_genesis_modules_run_and_reach_joining_nodes_and_archives(tmp_path: Path) -> None:
    manifest = world(2, genesis={"modules": MODULES}, gateway={"replicas": 1})
    async with LocalWorld(tmp_path, manifest) as local:
        copy_modules(tmp_path / "manifests")
        before = await local.up()
        (ada,) = agents(1)
        async with local.client("aurora-gateway-0") as client:
            receipts = await client.submit([*registrations([ada]), *adds(ada, 10)], wait=True)
            assert all(receipt["status"] == "committed" and receipt["ok"] for receipt in receipts), receipts
            assert await total(client.url) == [20, 10]
            listed = await run_json("module", "list", "--gateway", client.url)
            assert [(item["module_id"], item["from"]) for item in listed["modules"]] == [
                ("counter", "genesis"),
                ("market", "genesis"),
            ]

            # The module files are not needed after the genesis: a joining node fetches the code from its peers.
            for name in ("counter", "market"):
                for file in (tmp_path / "manifests" / name).iterdir():
                    file.unlink()
            await local.apply(world(3, genesis={"modules": MODULES}, gateway={"replicas": 1}))
            joined = await local.settled()
            assert [node.phase for node in joined.nodes if node.node_id.startswith("aurora-2")] == ["Voting"]
            receipts = await client.submit(adds(ada, 5), wait=True)
            assert all(receipt["ok"] for receipt in receipts), receipts

            head = await local.same_head([*local.validators(), "aurora-gateway-0"])
            report = await verify(client.url, "--genesis-hash", before.genesis_hash)
            assert (report["height"], report["state_root"]) == (head["height"], head["state_root"])

            archive, copy = tmp_path / "world.tar", tmp_path / "copy"
            await run_json("export", str(archive), "--gateway", client.url, "--genesis-hash", before.genesis_hash)
        imported = await run_json(
            "import", str(archive), "--node-data", str(copy), "--genesis-hash", before.genesis_hash
        )
        assert imported["state_root"] == head["state_root"]


async def test_world_with_a_missing_module_does_not_start(tmp_path: Path) -> None:
    manifests = tmp_path / "manifests"
    manifests.mkdir()
    (manifests / "all.json").write_text(json.dumps(world(1, genesis={"modules": MODULES})))
    words = ["up", "-f", str(manifests), "--data", str(tmp_path / "world"), "--port", "0"]
    result = await run_cli(*words)
    assert result.returncode == 1
    for name in ("counter", "market"):
        assert re.search(rf"'{name}'.*kubectl create configmap {name} --from-file", result.stderr)
    assert not list((tmp_path / "world").glob("genesis.cbor"))
