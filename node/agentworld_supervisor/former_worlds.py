"""Apply ``spec.restore`` to a new world on one machine, where only ``agentworld restore`` can restore a world."""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_client.bucket.object_store import open_store
from agentworld_client.bucket.source import describe_worlds, list_worlds
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD, CA_BUNDLE_FILE
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.ca_bundle import parse_ca_bundle, read_ca_bundle

_REMEDY = "run `agentworld restore` with the bucket and these manifests, and then `agentworld up`"


def check_may_create(world: World) -> None:
    """Raise InvalidField if the ``spec.restore`` of a World does not allow a new world."""
    if world.spec.restore is not None and not world.spec.restore.may_create:
        raise InvalidField("is supported only on Kubernetes", field="spec.restore", remedy=_REMEDY)


async def check_nothing_to_restore(world: World, world_dir: WorldDir, *, secrets: Mapping[str, bytes]) -> None:
    """Raise an AgentWorldError if a World with ``spec.restore`` would start a new world in place of a former one.

    ``secrets`` has the entries of the given Secrets by file name. They take precedence over the stored ones.
    """
    spec, secrets_dir = world.spec, world_dir.secrets_folder
    if spec.restore is None or world_dir.genesis() is not None:
        return
    check_may_create(world)

    def read_secret(entry: SecretEntry) -> bytes:
        return secrets.get(entry.file_name) or (secrets_dir / entry.file_name).read_bytes()

    given_bundle = secrets.get(CA_BUNDLE_FILE)
    ca_bundle = parse_ca_bundle(given_bundle, CA_BUNDLE_FIELD) if given_bundle else read_ca_bundle(secrets_dir)
    buckets = {"spec.restore.from": spec.restore.from_, "spec.storage.objectStore": spec.storage.object_store}
    for field, bucket in buckets.items():
        if bucket is None:
            continue
        with open_store(bucket, read_secret, spec.world_id, field=field, ca_bundle=ca_bundle) as store:
            hashes = await list_worlds(store)
            if spec.join is not None:
                hashes = [name for name in hashes if name == spec.join.genesis_hash]
            worlds = await describe_worlds(store, hashes)
        if worlds:
            remedy = f"{_REMEDY}. To start a new world, set another prefix"
            raise InvalidField(f"holds a former world of this name: {worlds}", field=field, remedy=remedy)
