"""Genesis documents, keys, identities and configuration files for test nodes.

Every key is derived from a name, so a test can sign as any node, agent or governance key without storing it.
"""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from agentworld_client import keys
from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.hashing import digest
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import DirectoryChanges, key_entry, next_directory
from agentworld_core.membership.parties import with_party_labels
from agentworld_core.messages import (
    ActionEnvelope,
    Directory,
    Genesis,
    GenesisModule,
    Member,
    Parameters,
    Revocation,
)
from agentworld_core.planning.node_config import SETTINGS_FILE, LeaseConfig, NodeConfig, NodeSettings
from agentworld_core.signing import Ed25519Signer, add_signature
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_node.config_files import SettingsFile, read_settings

WORLD = "aurora"
VALIDATORS = ("v0", "v1", "v2", "v3")
STORING = ("validator", "storage")
PARAMETERS = Parameters(
    block_interval_ms=0,
    max_batch_actions=256,
    max_batch_bytes=256 * 1024,
    journal_events_per_segment=64,
    snapshot_interval=5,
    leaseless=False,
    rules=MAX_PROTOCOL_VERSION,
)
QUICK_LEASE = LeaseConfig(duration_ms=3000, renew_deadline_ms=2000, retry_period_ms=500)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def signer(name: str, generation: int = 1) -> Ed25519Signer:
    """Return the deterministic signing key for a name and key generation."""
    return Ed25519Signer(digest(f"{name}/g{generation}".encode()))


def identity(name: str) -> Ed25519Signer:
    """Return the deterministic network identity key for a name."""
    return Ed25519Signer(digest(f"{name}/identity".encode()))


def peer_id(name: str) -> str:
    return peer_id_of(identity(name).public_key)


def member(name: str, *, generations: Sequence[int] = (1,), roles: tuple[str, ...] = STORING) -> Member:
    entries = tuple(key_entry(signer(name, generation).public_key, generation) for generation in generations)
    return Member(member_id=name, peer_id=peer_id(name), keys=entries, weight=1, roles=roles)


def make_genesis(
    names: Sequence[str] = VALIDATORS,
    parameters: Parameters = PARAMETERS,
    roles: tuple[str, ...] = STORING,
    modules: Sequence[GenesisModule] = (),
) -> Genesis:
    """Return a signed genesis with the given validators and roles. Its governance key is ``signer("gov")``."""
    created = now_ms() - 1000
    directory = Directory(
        world_id=WORLD,
        epoch=1,
        previous_hash="",
        members=tuple(member(name, roles=roles) for name in sorted(names)),
        fault_model="Byzantine",
        governance=(key_entry(signer("gov").public_key, 1),),
        governance_threshold=1,
        revoked=(),
        activation_delay=2,
        issued_at_ms=created,
        expires_at_ms=None,
        reason="genesis",
        signatures=(),
    )
    genesis = Genesis(
        world_id=WORLD,
        created_at_ms=created,
        parameters=parameters,
        directory=add_signature(directory, signer("gov")),
        signatures=(),
        modules=tuple(modules),
    )
    return add_signature(genesis, signer("gov"))


def next_epoch(current: Directory, **changes: Any) -> Directory:
    """Return the next epoch of the membership directory with the given changes, signed by governance."""
    return add_signature(next_directory(current, DirectoryChanges(**changes), now_ms=now_ms()), signer("gov"))


def revocation(key_id: str, *, by: str = "gov", reason: str = "leaked") -> Revocation:
    """Return a revocation of ``key_id``, signed with the key of the name ``by``."""
    statement = Revocation(
        world_id=WORLD, key_id=key_id, reason=reason, revoked_at_ms=now_ms(), requester_id="tests", signatures=()
    )
    return add_signature(statement, signer(by))


def agent(name: str) -> Agent:
    # The clock is looked up at each call, so that it follows the virtual time of a test.
    return Agent(signer(name), world_id=WORLD, actor_id=name, clock=lambda: time.time_ns())  # noqa: PLW0108


def forged(action: ActionEnvelope) -> ActionEnvelope:
    """Return an action with an invalid signature, which its id does not cover."""
    return dataclasses.replace(action, signature=bytes(64))


def registrations(count: int, *, prefix: str = "a") -> tuple[list[Agent], list[ActionEnvelope]]:
    """Return ``count`` new agents and the actions that register them."""
    agents = [agent(f"{prefix}{number}") for number in range(count)]
    return agents, [
        new_agent.act("agent.register", {"position": [0, number]}) for number, new_agent in enumerate(agents)
    ]


def settings_of(**settings: Any) -> SettingsFile:
    """Return a ``SettingsFile`` that holds the given node settings and is not backed by a file."""
    return SettingsFile("", read_settings, initial=NodeSettings(**settings))


class Material:
    """A directory with the genesis, identities and keys that the nodes of one world need to start."""

    def __init__(
        self,
        folder: Path,
        *,
        validators: Sequence[str] = VALIDATORS,
        others: Sequence[str] = (),
        parameters: Parameters = PARAMETERS,
        lease: LeaseConfig = QUICK_LEASE,
        modules: Sequence[GenesisModule] = (),
    ):
        self.folder = folder
        self.validators = tuple(validators)
        self.names = (*validators, *others)
        self._lease = lease
        self.genesis_file = folder / "genesis.cbor"
        self.write_genesis(make_genesis(validators, parameters, modules=modules))
        self.peers_file = folder / "peers.json"
        for name in self.names:
            self.write_node(name)

    def write_genesis(self, genesis: Genesis) -> None:
        self.genesis = genesis
        self.genesis_file.write_bytes(encode(genesis))

    def share_among_parties(self) -> None:
        """Label each validator as the member of a party, which the first part of its name gives."""
        first, key = self.genesis.directory, signer("gov")
        members = tuple(with_party_labels(member, governance=key.key_id, address="") for member in first.members)
        directory = add_signature(dataclasses.replace(first, members=members, signatures=()), key)
        self.write_genesis(add_signature(dataclasses.replace(self.genesis, directory=directory, signatures=()), key))

    def node_folder(self, name: str) -> Path:
        return self.folder / name

    def write_node(self, name: str) -> None:
        """Write a node's identity file and, for a validator, its key directory."""
        keys.save(identity(name), self.node_folder(name) / "identity.pem", overwrite=True)
        if name in self.validators:
            self.write_keys(name)

    def write_keys(self, name: str, *, generations: Sequence[int] = (1,), active: int = 1) -> None:
        """Write a node's key directory in the layout that the operator and the supervisor use."""
        folder = self.node_folder(name) / "keys"
        for generation in generations:
            keys.save(signer(name, generation), folder / f"g{generation}.pem", overwrite=True)
        (folder / "active").write_text(signer(name, active).key_id)

    def write_peers(self, ports: dict[str, int]) -> None:
        """Write the peer list that all nodes share."""
        rows = [
            {"node_id": name, "peer_id": peer_id(name), "addresses": [f"127.0.0.1:{port}"]}
            for name, port in ports.items()
        ]
        self.peers_file.write_text(json.dumps(rows))

    def write_settings(self, settings: dict[str, Any]) -> None:
        """Write the settings file that all nodes share. Nodes look for it next to the peer list."""
        if not self.peers_file.exists():
            self.write_peers({})
        self.peers_file.with_name(SETTINGS_FILE).write_text(json.dumps(settings))

    def config(self, name: str, **changes: Any) -> NodeConfig:
        """Return a node's configuration. Unless the world is leaseless, all nodes share one lease file."""
        folder = self.node_folder(name)
        is_validator = name in self.validators
        kind = "none" if self.genesis.parameters.leaseless else "file"
        config = NodeConfig(
            world_id=WORLD,
            node_id=name,
            roles=("validator", "sequencer", "storage", "gateway") if is_validator else ("gateway", "storage"),
            data_folder=str(folder / "data"),
            key_folder=str(folder / "keys") if is_validator else "",
            identity_file=str(folder / "identity.pem"),
            genesis_file=str(self.genesis_file),
            peers_file=str(self.peers_file) if self.peers_file.exists() else "",
            lease=dataclasses.replace(self._lease, kind=kind, path=str(self.folder / "lease.json")),
        )
        return dataclasses.replace(config, **changes)

    def write_config(self, config: NodeConfig) -> Path:
        """Write a configuration file for ``agentworld node`` and return its path."""
        path = self.node_folder(config.node_id) / "node.json"
        path.write_text(json.dumps(config.to_dict()))
        return path
