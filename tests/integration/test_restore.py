"""A local world whose data directory is lost is restored from its bucket alone."""

import asyncio
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pyrage
import pytest
import yaml

from agentworld.world import World
from agentworld_client.keys import generate, save
from agentworld_control.restore.handoff import RestoreHandoff
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.planning.topology import plan_world
from agentworld_node.consensus import validator
from agentworld_node.sync import bucket_fallback
from agentworld_operator.reconcile.bucket import read_restore_point
from agentworld_operator.resources.objects import data_of
from agentworld_supervisor.layout import RESTORE_SECRET
from agentworld_supervisor.ports import free_port
from agentworld_supervisor.status import WorldState
from agentworld_util.clock import unix_ms
from tests.integration.buckets import KEY, KEY_ID, SECRET, object_store, serving
from tests.integration.delays import build_environment
from tests.integration.worlds import LocalWorld, agents, moves, registrations, resource, run_cli, verify, world
from tests.unit.operator.fake_kube import FakeKube

SESSION_TOKEN = "temporary"


async def test_lost_world_is_restored_from_its_bucket(tmp_path, monkeypatch):
    port, identity = free_port(), pyrage.x25519.Identity.generate()
    (tmp_path / "key.txt").write_text(f"# created: today\n{identity}\n", encoding="utf-16")  # as PowerShell does
    (tmp_path / "s3.yaml").write_text(yaml.safe_dump(SECRET))
    manifest = world(
        2,
        gateway={"replicas": 0},
        storage={"objectStore": object_store(port), "snapshotInterval": 4},
        backup={"recipients": [str(identity.to_public())], "recoveryPoint": "1h"},
    )
    with serving(tmp_path, port):
        async with LocalWorld(tmp_path, manifest, SECRET) as local:
            await local.up()
            actors = agents(3)
            async with local.client() as client:
                await client.submit(registrations(actors), wait=True)
                for _ in range(6):
                    await client.submit(moves(actors, 1), wait=True)
            head = await local.same_head(local.validators())
            await local.when(lambda state: state.storage.holders == 3, "the keys are in the bucket")
            await local.down()  # writes the last blocks long before their recovery point
            shutil.move(local.data / "keys", tmp_path / "keys")
            shutil.rmtree(local.data)

            place = f"http://127.0.0.1:{port}/worlds/games/aurora"
            words = ["restore", place, "-f", str(tmp_path / "s3.yaml"), "--data", str(local.data), "-o", "json"]
            verified = await run_cli("verify", place, "-f", str(tmp_path / "s3.yaml"), "-o", "json")
            assert json.loads(verified.stdout)["block_hash"] == head["block_hash"]
            assert "--identity" in verified.stderr
            refused = await run_cli(*words)
            assert "no World manifest" in refused.stderr
            assert not local.data.exists()
            restored = await run_cli(*words, "--identity", str(tmp_path / "key.txt"))
            assert restored.returncode == 0, restored.stderr
            report = json.loads(restored.stdout)
            assert (report["height"], report["block_hash"]) == (head["height"], head["block_hash"])
            assert re.search(rf"{report['genesis_hash']}.*--genesis-hash", " ".join(restored.stderr.split()))
            assert "enough governance keys" not in " ".join(restored.stderr.split())
            await check_cluster([*words, "--identity", str(tmp_path / "key.txt")], str(identity), manifest, report)
            (tmp_path / "world.yaml").write_text(yaml.safe_dump(manifest))
            own = [*words, "-f", str(tmp_path / "world.yaml"), "--keys", str(tmp_path / "keys")]
            brought = await for_a_cluster(*own)
            assert brought.kept.keys.keys() == {"aurora-0", "aurora-1", "aurora-governance"}
            assert (brought.height, brought.renewal) == (head["height"], None)

            # Rehearse a restore while the world runs: a World without its own bucket only reads the source bucket.
            (tmp_path / "rehearsal.yaml").write_text(yaml.safe_dump(world(2, storage={"snapshotInterval": 4})))
            opened = ["--identity", str(tmp_path / "key.txt")]
            rehearsal = await for_a_cluster(*words, *opened, "-f", str(tmp_path / "rehearsal.yaml"))
            assert as_manifest(rehearsal.past) == {"from": object_store(port), "height": head["height"]}

            future = ["fork", "--as", "future", "--height", "5", "--data", str(tmp_path / "future"), "-o", "json"]
            forked = await run_cli(*future, "--bucket", place, "-f", str(tmp_path / "s3.yaml"))
            assert forked.returncode == 0, forked.stderr
            assert json.loads(forked.stdout)["origin"]["height"] == 5
            await check_program(place, local.data, monkeypatch)

            await local.up()
            assert (await local.same_head(local.validators()))["block_hash"] == head["block_hash"]
            async with local.client() as client:
                (receipt,) = await client.submit(moves(actors, 1), wait=True)
                assert receipt["height"] > head["height"]
                assert (await verify(client.url))["height"] >= receipt["height"]


async def check_program(bucket: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Check that an in-process fork from the bucket has the same state as one from the data directory."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", KEY)
    monkeypatch.setenv("AWS_SESSION_TOKEN", SESSION_TOKEN)
    for name in ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    future = await asyncio.to_thread(World.from_source, bucket, bucket=True, height=5)
    assert future.state_root == (await asyncio.to_thread(World.from_source, folder, height=5)).state_root
    assert future.agent("agent-0").act("agent.move", to=[1, 2]).height == 1


async def for_a_cluster(*words: str) -> RestoreHandoff:
    """Run the restore command with ``--manifests``, and return the handoff that it prints for the operator."""
    printed = await run_cli(*words, "--manifests")
    assert printed.returncode == 0, printed.stderr
    (secret,) = [item for item in json.loads(printed.stdout) if item["metadata"]["name"] == "aurora-restored"]
    return RestoreHandoff.read(data_of(secret))


async def check_cluster(words: list[str], key: str, manifest: dict[str, Any], report: dict[str, Any]) -> None:
    """Check that the operator finds the same world in the bucket, and that the CLI can hand it an earlier height."""
    kube, store = FakeKube(), manifest["spec"]["storage"]["objectStore"]
    mine = {**SECRET, "metadata": {"name": "mine"}, "stringData": {"key.txt": key}}
    for secret in (SECRET, mine):
        kube.put({**secret, "metadata": {**secret["metadata"], "namespace": "default"}})
    restore = {"identityRef": {"name": "mine"}, "from": store, "height": 4}
    storage = {"objectStore": {**store, "prefix": "other"}}
    wanted = parse_manifest({**manifest, "spec": {**manifest["spec"], "storage": storage, "restore": restore}})
    found = await read_restore_point(kube, plan_world(wanted, [], []), now_ms=unix_ms())
    assert (content_id(encode(found.genesis)), found.height) == (report["genesis_hash"], 4)
    assert as_manifest(found.past) == {"from": store, "height": 4}

    printed = await run_cli(*words, "--height", "4", "--manifests", "--from-snapshot")
    assert printed.returncode == 0, printed.stderr
    spec = json.loads(printed.stdout)[-1]["spec"]
    assert spec["restore"] == {"from": store, "height": 4}
    assert spec["storage"]["objectStore"]["prefix"].startswith("games/since-4-")


@pytest.mark.parametrize("flags", [["--from-snapshot"], pytest.param([], marks=pytest.mark.long)], ids=["last", "all"])
async def test_governance_rekeys_the_validators_when_all_their_keys_are_lost(tmp_path, flags, shorten):
    port, governor = free_port(), generate()
    save(governor, tmp_path / "ada.pem")
    (tmp_path / "s3.yaml").write_text(yaml.safe_dump(SECRET))
    ada = resource("MembershipKey", "ada", world="aurora", purpose="Governance", publicKey=governor.public_key.hex())
    manifest = world(
        3,
        gateway={"replicas": 0},
        storage={"objectStore": object_store(port), "snapshotInterval": 4},
        governance={"keys": ["ada"], "threshold": 1},
    )
    (tmp_path / "world.yaml").write_text(yaml.safe_dump_all([manifest, ada]))
    waits_for_peers = {bucket_fallback: {"RETRY_DELAY_SECONDS": 1.0}, validator: {"ANNOUNCE_SECONDS": 0.25}}
    environment = build_environment(waits_for_peers, shorten)
    with serving(tmp_path, port):
        async with LocalWorld(tmp_path, manifest, ada, SECRET, environment=environment) as local:

            async def sign(file: str) -> None:
                document = local.data / "unsigned" / file
                signed = await run_cli("governance", "sign", str(document), "--key", str(tmp_path / "ada.pem"))
                assert signed.returncode == 0, signed.stderr

            local.start()
            await local.when(is_unsigned, "the genesis waits for signatures")
            await sign("genesis.cbor")
            await local.settled()
            actors = agents(3)
            async with local.client() as client:
                await client.submit(registrations(actors), wait=True)
            head = await local.same_head(local.validators())
            await local.down()
            shutil.rmtree(local.data)

            given = [word for file in ("s3.yaml", "world.yaml") for word in ("-f", str(tmp_path / file))]
            words = ["restore", *given, *flags, "--data", str(local.data), "-o", "json"]
            refused = await run_cli(*words)
            assert "--new-keys" in refused.stderr
            brought = await for_a_cluster(*words, "--new-keys")
            assert brought.renewal is not None
            assert brought.renewal.missing().startswith("1 more of")
            restored = await run_cli(*words, "--new-keys")
            assert restored.returncode == 0, restored.stderr

            local.start()
            await local.when(is_unsigned, "the new validators wait for signatures")
            await sign("directory-2.cbor")
            await local.settled()
            await local.when(lambda state: not state.storage.missing, "the nodes have the history")
            assert not list(local.data.glob(f"secrets/{RESTORE_SECRET}*"))
            async with local.client() as client:
                (receipt,) = await client.submit(moves(actors, 1), wait=True)
                assert receipt["height"] > head["height"]
                report = await verify(client.url)
            assert report["height"] >= receipt["height"]
            # The world must also restart once the replacement validators are established members.
            await local.down()
            await local.up()
            assert (await local.same_head(local.validators()))["height"] >= receipt["height"]


def is_unsigned(state: WorldState) -> bool:
    return state.phase == "Unsigned"
