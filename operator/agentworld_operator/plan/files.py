"""Build the ConfigMaps and Secrets that hold a World's files: node configuration, peers, genesis, keys and identities.

The ``_DIR`` constants are the paths at which the pods mount them.
"""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control.access_tokens import token_secret_name
from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.resources import Metadata
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis
from agentworld_core.planning.node_config import (
    PEERS_FILE,
    SETTINGS_FILE,
    Instance,
    LeaseConfig,
    NodeConfig,
    NodeSettings,
    Place,
    Renewal,
    SealedKeys,
)
from agentworld_core.planning.topology import FOLLOWERS, NodePlan, Topology, build_node_config, build_node_settings
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_operator.decoding import decode_json
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, data_of, metadata, name_of, to_base64

HTTP_PORT = 8080
DATA_DIR = "/data"
CONFIG_DIR = "/etc/agentworld/config"
GENESIS_DIR = "/etc/agentworld/genesis"
KEYS_DIR = "/etc/agentworld/keys"
IDENTITY_DIR = "/etc/agentworld/identity"
SINKS_DIR = "/etc/agentworld/sinks"
ACCESS_DIR = "/etc/agentworld/access"
PLACE_DIR = "/etc/agentworld/place"
TOKEN_FILE = "token"  # noqa: S105 - a file name, not a password
GENESIS_FILE = "genesis.cbor"
DIRECTORY_FILE = "directory.cbor"
REKEY_FILE = "renewal.cbor"
IDENTITY_FILE = "identity.pem"
KEY_SECRET_TYPE = "agentworld.dev/membership-key"  # noqa: S105 - a Secret type, not a password
PRIVATE_KEY = "private.pem"


def validator_config(topology: Topology, node: NodePlan) -> NodeConfig:
    """Build the configuration of a validator's node, with the paths and addresses of its pod."""
    world, settings = topology.world, build_node_config(topology, node)
    return dataclasses.replace(
        settings,
        data_folder=DATA_DIR,
        key_folder=KEYS_DIR,
        identity_file=f"{IDENTITY_DIR}/{IDENTITY_FILE}",
        genesis_file=f"{GENESIS_DIR}/{GENESIS_FILE}",
        peers_file=f"{CONFIG_DIR}/{PEERS_FILE}",
        # The node takes this to mean all addresses, including IPv6. Changing the spelling would change the template
        # hash, and so restart every running pod.
        p2p_host="0.0.0.0",  # noqa: S104 - only the pod's own network
        p2p_port=world.spec.network.port,
        # This address is for nodes in other namespaces. The World's own nodes prefer the one in the peers file.
        announce=(
            node.address or f"{_peer_host(topology, node)}.{world.metadata.namespace}.svc:{world.spec.network.port}",
        ),
        http_host="0.0.0.0",  # noqa: S104
        http_port=HTTP_PORT,
        lease=dataclasses.replace(
            settings.lease,
            kind="none" if topology.party else "kubernetes",
            namespace=world.metadata.namespace,
            name=objects.leader_lease(world.name),
            heartbeat_name=node.name,
        ),
    )


def _peer_host(topology: Topology, node: NodePlan) -> str:
    """Return a validator's DNS name without the namespace, so that a copy in another one cannot reach the original."""
    return f"{node.name}.{objects.peers_service(topology.world.name)}"


def follower_id(topology: Topology, kind: str) -> str:
    """Return the node id that all gateways, or all observers, share. It also names their configuration file.

    The id is normally the name of their Deployment. A stored Validator may already use that name. The
    id is then the name of the first planned gateway or observer.
    """
    name = objects.follower_name(topology.world.name, kind)
    if not any(name in (item.name, item.spec.validator_id) for item in topology.validators):
        return name
    return next((node.name for node in topology.followers(kind)), name)


def follower_config(topology: Topology, node: NodePlan) -> NodeConfig:
    """Build the configuration that all gateways, or all observers, share.

    They have no signing key, persistent volume or Lease, and each pod generates its own network identity.
    """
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
    """Return the content of a node's configuration file. It is cached, because every reconcile hashes it."""
    return _json(config.to_dict())


def _json(document: object) -> str:
    return json.dumps(document, indent=2, sort_keys=True) + "\n"


def peers_document(
    topology: Topology, peer_ids: Mapping[str, str], peer_ports: Mapping[str, int], remote_peers: Sequence[Object] = ()
) -> str:
    """Return the content of the peers file, which lists the addresses of each validator whose peer id is known.

    ``peer_ports`` has the port that each pod was created with. A pod switches to a changed port whenever its container
    restarts, which may happen before the pod is replaced, so both ports are listed until then. ``remote_peers`` has the
    entries for the validators of other parties.
    """
    port = topology.world.spec.network.port
    rows = [
        {
            "node_id": node.node_id,
            "peer_id": peer_ids[node.name],
            "addresses": [
                f"{_peer_host(topology, node)}:{number}"
                for number in dict.fromkeys((peer_ports.get(node.name, port), port))
            ],
            "roles": list(node.roles),
        }
        for node in topology.nodes
        if node.kind == "validator" and node.name in peer_ids
    ]
    return _json([*rows, *remote_peers])


def node_config_map(
    topology: Topology,
    peer_ids: Mapping[str, str],
    peer_ports: Mapping[str, int],
    *,
    reached: int = 0,
    sealed: SealedKeys | None = None,
    restored: RestoreSpec | None = None,
    rekey: Renewal | None = None,
    remote_peers: Sequence[Object] = (),
    instance: Instance | None = None,
    place: Place | None = None,
    passes: Mapping[str, str] | None = None,
) -> Object:
    """Build the ConfigMap with the nodes' configuration files, the peers file, and the settings that apply at runtime.

    The settings include:

    - ``reached``: a height that the world is known to have had;
    - ``sealed``: the encrypted key backup to upload;
    - ``restored``: the bucket with the blocks from before a restore, if that is not the World's own;
    - ``rekey``: the membership directory with new validator keys, after a restore without the old ones.
    """
    world = topology.world
    settings = dataclasses.replace(
        build_node_settings(topology),
        reconcile_lease=objects.reconcile_lease(world.name),
        replay_lease=objects.redelivery_lease(world.name),
        secrets_folder=SINKS_DIR,
        token_secrets=f"{world.metadata.namespace}/{token_secret_name(world.name, '')}",
        reached=reached,
        sealed=sealed or SealedKeys(),
        restored=restored,
        renewal=rekey or Renewal(),
        instance=instance or Instance(),
        place=place or Place(),
        passes=passes or {},
    )
    data = {
        PEERS_FILE: peers_document(topology, peer_ids, peer_ports, remote_peers),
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


def read_settings(config_map: Mapping[str, Any]) -> NodeSettings:
    """Return the settings in the nodes' ConfigMap, or the defaults if they are missing, damaged or too new."""
    try:
        return NodeSettings.from_dict(decode_json(config_map["data"][SETTINGS_FILE]))
    except LookupError, TypeError, ValueError, AgentWorldError:
        return NodeSettings()


def genesis_config_map(world: Metadata, encoded: bytes) -> Object:
    """Build the immutable ConfigMap that holds the encoded genesis."""
    return {
        **documents_config_map(world, objects.genesis_config(world.name), {GENESIS_FILE: encoded}),
        "immutable": True,
    }


def read_genesis(config_map: Object) -> Genesis:
    """Decode the genesis in a ConfigMap. Raise an AgentWorldError if it is missing or damaged."""
    return decode(Genesis, data_of(config_map, "binaryData").get(GENESIS_FILE, b""))


def rekey_config_map(world: Metadata, draft: Draft, *, after: int) -> Object:
    """Build the ConfigMap that gives a restored world new validator keys, because the old ones are lost.

    ``draft`` is the membership directory that lists the new keys, with the signatures collected so far. It applies to
    the blocks above the height ``after``.
    """
    documents = {REKEY_FILE: draft.encode(), "height": str(after).encode()}
    return documents_config_map(world, objects.rekey_config(world.name), documents)


def read_rekey(config_map: Object | None) -> tuple[int, Draft] | None:
    """Return the height and the draft in a ConfigMap built by ``rekey_config_map``, or None without a ConfigMap."""
    if config_map is None:
        return None
    data = data_of(config_map, "binaryData")
    return int(data["height"]), read_draft(data[REKEY_FILE], file=f"ConfigMap {name_of(config_map)}")


def documents_config_map(world: Metadata, name: str, documents: Mapping[str, bytes]) -> Object:
    """Build a ConfigMap whose ``binaryData`` holds the given documents by file name."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata(world, name, component="config"),
        "binaryData": {file: to_base64(data) for file, data in sorted(documents.items())},
    }


def identity_secret(world: Metadata, validator: str, signer: Ed25519Signer) -> Object:
    """Build the Secret with the private key of a validator's network identity."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(world, objects.identity_secret(validator), component="identity", validator=validator),
        "type": "Opaque",
        "data": {IDENTITY_FILE: to_base64(signer.pem())},
    }


def key_secret(world: Metadata, key: str, generation: int, signer: Ed25519Signer | bytes) -> Object:
    """Build the Secret for one generation of a MembershipKey. If ``signer`` is bytes, it holds only that public key."""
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
    """Build the Secret that a validator's pod mounts as its key directory.

    It holds the private keys that the validator may sign with, by generation, and the id of the ``active`` one.
    """
    data: dict[str, Any] = {f"g{generation}.pem": to_base64(signer.pem()) for generation, signer in keys.items()}
    data["active"] = to_base64(f"{active}\n".encode())
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(world, objects.key_dir_secret(validator), component="key-folder", validator=validator),
        "type": "Opaque",
        "data": data,
    }
