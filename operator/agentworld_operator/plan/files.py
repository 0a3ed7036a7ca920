"""Files of a node in the cluster: configuration, peers, genesis, keys and identity."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_core.codec import decode
from agentworld_core.manifests.resources import Metadata
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis
from agentworld_core.planning.node_config import PEERS_FILE, SETTINGS_FILE, LeaseConfig, NodeConfig, Renewal, SealedKeys
from agentworld_core.planning.topology import FOLLOWERS, NodePlan, Topology, live_settings, node_settings
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, data_of, metadata, name_of, to_base64

HTTP_PORT = 8080
DATA_DIR = "/data"
CONFIG_DIR = "/etc/agentworld/config"
GENESIS_DIR = "/etc/agentworld/genesis"
KEYS_DIR = "/etc/agentworld/keys"
IDENTITY_DIR = "/etc/agentworld/identity"
SINKS_DIR = "/etc/agentworld/sinks"
GENESIS_FILE = "genesis.cbor"
DIRECTORY_FILE = "directory.cbor"
REKEY_FILE = "renewal.cbor"
IDENTITY_FILE = "identity.pem"
KEY_SECRET_TYPE = "agentworld.dev/membership-key"  # noqa: S105 - a type, not a secret
PRIVATE_KEY = "private.pem"


def validator_config(topology: Topology, node: NodePlan) -> NodeConfig:
    """Returns what a validator's pod starts from."""
    world, settings = topology.world, node_settings(topology, node)
    return dataclasses.replace(
        settings,
        data_folder=DATA_DIR,
        key_folder=KEYS_DIR,
        identity_file=f"{IDENTITY_DIR}/{IDENTITY_FILE}",
        genesis_file=f"{GENESIS_DIR}/{GENESIS_FILE}",
        peers_file=f"{CONFIG_DIR}/{PEERS_FILE}",
        # All addresses, those of IPv6 too. Another spelling would make every pod that runs look outdated.
        p2p_host="0.0.0.0",  # noqa: S104 - the pod's own network
        p2p_port=world.spec.network.port,
        announce=(node.address or _peer_address(topology, node, world.spec.network.port),),
        http_host="0.0.0.0",  # noqa: S104
        http_port=HTTP_PORT,
        lease=dataclasses.replace(
            settings.lease,
            kind="none" if topology.party else "kubernetes",
            namespace=world.metadata.namespace,
            name=objects.sequencer_lease(world.name),
            heartbeat_name=node.name,
        ),
    )


def _peer_address(topology: Topology, node: NodePlan, port: int) -> str:
    """Returns where peers find a validator: under a name, which stays while the IP of the pod changes."""
    world = topology.world
    host = f"{node.name}.{objects.peers_service(world.name)}.{world.metadata.namespace}.svc"
    return f"{host}:{port}"


def follower_id(topology: Topology, kind: str) -> str:
    """Returns the id that all gateways or all observers have, by which their configuration is named as well.

    It is that of their Deployment, or of the first of them where an older Validator has that already.
    """
    name = objects.follower_name(topology.world.name, kind)
    if not any(name in (item.name, item.spec.validator_id) for item in topology.validators):
        return name
    return next((node.name for node in topology.followers(kind)), name)


def follower_config(topology: Topology, node: NodePlan) -> NodeConfig:
    """Returns what all gateways or all observers start from: no key, volume or Lease, an identity of their own."""
    return dataclasses.replace(
        validator_config(topology, node),
        node_id=follower_id(topology, node.kind),
        key_folder="",
        identity_file=f"{DATA_DIR}/{IDENTITY_FILE}",
        announce=(),
        lease=LeaseConfig(),
    )


@functools.lru_cache(maxsize=1024)
def config_file(config: NodeConfig) -> str:
    """Returns the text of a node's configuration file."""
    return _json(config.to_dict())


def _json(document: object) -> str:
    return json.dumps(document, indent=2, sort_keys=True) + "\n"


def peers_document(
    topology: Topology, peer_ids: Mapping[str, str], peer_ports: Mapping[str, int], elsewhere: Sequence[Object] = ()
) -> str:
    """Returns the list of all validators whose identity is known, with the addresses under which peers find them.

    ``peer_ports`` are those that pods were made with. A changed port counts for a pod when its container starts again,
    which may be before the pod is replaced; so until then both are listed. ``elsewhere`` are the rows of other parties.
    """
    port = topology.world.spec.network.port
    rows = [
        {
            "node_id": node.node_id,
            "peer_id": peer_ids[node.name],
            "addresses": [
                _peer_address(topology, node, number)
                for number in dict.fromkeys((peer_ports.get(node.name, port), port))
            ],
            "roles": list(node.roles),
        }
        for node in topology.nodes
        if node.kind == "validator" and node.name in peer_ids
    ]
    return _json([*rows, *elsewhere])


def node_config_map(
    topology: Topology,
    peer_ids: Mapping[str, str],
    peer_ports: Mapping[str, int],
    *,
    reached: int = 0,
    sealed: SealedKeys | None = None,
    restored: RestoreSpec | None = None,
    renewal: Renewal | None = None,
    elsewhere: Sequence[Object] = (),
) -> Object:
    """Returns the ConfigMap with one file for each node, the list of peers, and what all nodes follow.

    ``reached`` is a height that the world is known to have had, ``sealed`` are its keys for the bucket.
    ``restored`` is the bucket from which it came back, where that is another one, and ``renewal`` brings in validators
    for those that have lost their keys.
    """
    world = topology.world
    settings = dataclasses.replace(
        live_settings(topology),
        reconcile_lease=objects.reconcile_lease(world.name),
        replay_lease=objects.redelivery_lease(world.name),
        secrets_folder=SINKS_DIR,
        reached=reached,
        sealed=sealed or SealedKeys(),
        restored=restored,
        renewal=renewal or Renewal(),
    )
    data = {
        PEERS_FILE: peers_document(topology, peer_ids, peer_ports, elsewhere),
        SETTINGS_FILE: _json(settings.to_dict()),
    }
    for node in topology.nodes:
        if node.kind == "validator":
            data[f"{node.name}.json"] = config_file(validator_config(topology, node))
    for kind in FOLLOWERS:
        for node in topology.followers(kind)[:1]:
            data[f"{follower_id(topology, kind)}.json"] = config_file(follower_config(topology, node))
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata(world.metadata, objects.node_config(world.name), component="config"),
        "data": data,
    }


def genesis_config_map(world: Metadata, encoded: bytes) -> Object:
    """Returns the ConfigMap with the genesis document, which the API server keeps from changes."""
    return {
        **documents_config_map(world, objects.genesis_config(world.name), {GENESIS_FILE: encoded}),
        "immutable": True,
    }


def read_genesis(config_map: Object) -> Genesis:
    """Returns the genesis document that a ConfigMap holds, or raises a typed error."""
    return decode(Genesis, data_of(config_map, "binaryData").get(GENESIS_FILE, b""))


def rekey_config_map(world: Metadata, renewal: Draft, *, after: int) -> Object:
    """Returns the ConfigMap with the directory of the validators that go on after a block, and its signatures."""
    documents = {REKEY_FILE: renewal.encode(), "height": str(after).encode()}
    return documents_config_map(world, objects.rekey_config(world.name), documents)


def read_rekey(config_map: Object | None) -> tuple[int, Draft] | None:
    """Returns the height and the directory of such a ConfigMap, None where there is none."""
    if config_map is None:
        return None
    data = data_of(config_map, "binaryData")
    return int(data["height"]), read_draft(data[REKEY_FILE], file=f"ConfigMap {name_of(config_map)}")


def documents_config_map(world: Metadata, name: str, documents: Mapping[str, bytes]) -> Object:
    """Returns a ConfigMap with documents of a world, such as those that governance has signed."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata(world, name, component="config"),
        "binaryData": {file: to_base64(data) for file, data in sorted(documents.items())},
    }


def identity_secret(world: Metadata, validator: str, signer: Ed25519Signer) -> Object:
    """Returns the Secret with a validator's network identity."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(world, objects.identity_secret(validator), component="identity", validator=validator),
        "type": "Opaque",
        "data": {IDENTITY_FILE: to_base64(signer.pem())},
    }


def key_secret(world: Metadata, key: str, generation: int, signer: Ed25519Signer | bytes) -> Object:
    """Returns the Secret with one generation of a MembershipKey: both halves, or the public key alone."""
    public_key = signer if isinstance(signer, bytes) else signer.public_key
    private = {} if isinstance(signer, bytes) else {PRIVATE_KEY: to_base64(signer.pem())}
    meta = metadata(world, objects.key_secret(key, generation), component="membership-key")
    meta["labels"]["agentworld.dev/membership-key"] = key
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": meta,
        "type": KEY_SECRET_TYPE,
        "data": {
            **private,
            "public-key": to_base64(public_key.hex().encode()),
            "key-id": to_base64(key_id_of(public_key).encode()),
        },
    }


def key_dir_secret(world: Metadata, validator: str, keys: Mapping[int, Ed25519Signer], active: str) -> Object:
    """Returns the Secret that a validator's pod mounts as its key folder: the keys it may sign with."""
    data: dict[str, Any] = {f"g{generation}.pem": to_base64(signer.pem()) for generation, signer in keys.items()}
    data["active"] = to_base64(f"{active}\n".encode())
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(world, objects.key_dir_secret(validator), component="key-folder", validator=validator),
        "type": "Opaque",
        "data": data,
    }
