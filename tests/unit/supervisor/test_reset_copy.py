"""The world that follows the reset of a copy stays out of the original's backup."""

import dataclasses
import json

import pytest

from agentworld_cli.local.supervision import clear_world
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.world_spec import ObjectStoreSpec, StorageSpec
from agentworld_core.planning.node_config import NodeSettings
from agentworld_supervisor.instance import claim_instance
from agentworld_supervisor.layout import RESTORE_SECRET
from agentworld_supervisor.world_dir import WorldDir
from tests.unit.core.manifests.samples import manifest

pytestmark = pytest.mark.quick


STORE = ObjectStoreSpec(bucket="worlds", endpoint="http://127.0.0.1:1", credentials="WorkloadIdentity")


@pytest.mark.parametrize("kind", ["original", "copy", "started copy"])
def test_only_an_original_keeps_its_backup_location(tmp_path, kind):
    world_dir = WorldDir(tmp_path)
    if kind == "original":
        claim_instance(tmp_path, "")
    world_dir.save_manifests([manifest("World", "aurora", {"storage": {"objectStore": as_manifest(STORE)}})])
    world_dir.genesis_file.touch()
    world_dir.save_secrets({f"{RESTORE_SECRET}_accessKeyId": b"id"}, [])
    if kind == "started copy":
        claim_instance(tmp_path, "")

    def reaches_nodes(store: ObjectStoreSpec) -> bool:
        world_dir.save_settings(NodeSettings(storage=StorageSpec(object_store=store, prune_to_bucket=True)))
        return NodeSettings.from_dict(json.loads(world_dir.settings_file.read_text())).storage.object_store == store

    for _ in range(2):
        assert clear_world(tmp_path) == []
        assert reaches_nodes(STORE) == (kind == "original")
        assert reaches_nodes(dataclasses.replace(STORE, prefix="second"))
