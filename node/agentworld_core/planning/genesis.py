"""Build, sign and verify the genesis, the signed first document of a world."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from agentworld_core.errors import HashMismatch, InvalidField, WrongWorld
from agentworld_core.ledger.genesis import check_genesis, genesis_hash, inherited_state
from agentworld_core.manifests.resources import World
from agentworld_core.membership.directory import check_shape, first_directory, is_shared
from agentworld_core.membership.parties import check_party_limits, majority
from agentworld_core.membership.party_cards import Card
from agentworld_core.messages import (
    Genesis,
    GenesisModule,
    KeyEntry,
    Member,
    split_modules,
)
from agentworld_core.planning.topology import NodePlan, Topology, world_parameters
from agentworld_core.signing import Signer, add_signature


def build_genesis(
    topology: Topology,
    peer_ids: Mapping[str, str],
    keys: Mapping[str, KeyEntry],
    *,
    created_at_ms: int,
    modules: Sequence[GenesisModule] = (),
) -> Genesis:
    """Build the unsigned genesis of a world that is not shared between parties.

    ``peer_ids`` is keyed by Validator name and ``keys`` by MembershipKey name. ``modules`` holds the entries that
    ``resolve_modules`` returned.

    Raises InvalidField if the topology has problems, or if the World joins a shared world. It also does so if an
    identity, a key or a module is missing, or if the initial state is not valid for this world.
    """
    if topology.problems:
        raise topology.problems[0]
    if topology.party:
        raise InvalidField("a party of a shared world cannot create a genesis", field="spec.join")
    for node in topology.members:
        if node.name not in peer_ids:
            raise InvalidField("a validator has no network identity yet", field="peer_ids", value=node.name)
    for name in (*topology.governance_keys, *(node.key for node in topology.members)):
        if name not in keys:
            raise InvalidField("a MembershipKey has no key yet", field="keys", value=name)
    members = [build_member(node, peer_ids[node.name], (keys[node.key],)) for node in topology.members]
    spec = topology.world.spec
    module_entries, state = split_modules(modules)
    if len(module_entries) != len(spec.genesis.modules) or bool(state) != bool(spec.genesis.state):
        raise InvalidField(
            "the modules or the initial state have not been resolved",
            field="spec.genesis.modules",
            value=len(spec.genesis.modules),
        )
    directory = first_directory(
        spec.world_id,
        members,
        [keys[name] for name in topology.governance_keys],
        threshold=spec.governance.threshold,
        fault_model=spec.consensus.fault_model,
        issued_at_ms=created_at_ms,
    )
    genesis = Genesis(
        world_id=spec.world_id,
        created_at_ms=created_at_ms,
        parameters=topology.parameters,
        directory=directory,
        signatures=(),
        modules=tuple(modules),
    )
    # Called for its validation: it raises if a fork's initial state does not fit this genesis.
    inherited_state(genesis)
    return genesis


def build_shared_genesis(
    world: World, cards: Sequence[Card], *, threshold: int | None, created_at_ms: int, modules: Sequence[GenesisModule]
) -> Genesis:
    """Build the unsigned genesis of a shared world from the cards of its founding parties.

    A card is a party's signed list of its validators and its governance key. ``world`` supplies all other settings.
    ``threshold`` is the number of parties that must sign a change, and defaults to a majority. Raises InvalidField if
    two cards have the same name, or if one party could decide alone.
    """
    names = [card.party for card in cards]
    for name in names:
        if names.count(name) > 1:
            raise InvalidField(
                "two cards have the same party name",
                field="CARD",
                value=name,
                remedy="pass each party's card only once",
            )
    directory = first_directory(
        world.spec.world_id,
        [member for card in cards for member in card.members],
        [card.governance for card in cards],
        threshold=threshold or majority(len(cards)),
        fault_model=world.spec.consensus.fault_model,
        issued_at_ms=created_at_ms,
    )
    check_party_limits(directory)
    check_shape(directory)
    genesis = Genesis(
        world_id=directory.world_id,
        created_at_ms=created_at_ms,
        # Validators propose in turn instead of electing a leader. Each party would have its own lease, and the
        # holders would supersede each other's terms forever.
        parameters=dataclasses.replace(world_parameters(world), leaseless=True),
        directory=directory,
        signatures=(),
        modules=tuple(modules),
    )
    # Called for its validation: it raises if a fork's initial state does not fit this genesis.
    inherited_state(genesis)
    return genesis


def check_founded_together(genesis: Genesis) -> None:
    """Raise InvalidField unless the genesis is that of a shared world in which no party can decide alone.

    Signatures are not verified, so the genesis may still be unsigned.
    """
    if not is_shared(genesis.directory) or not genesis.parameters.leaseless:
        message = "is not a shared world, so its owner alone could sign another history under the same genesis hash"
        remedy = "follow it with `agentworld observe`, or create a shared world with `agentworld bootstrap`"
        raise InvalidField(message, field="world", value=genesis.world_id, remedy=remedy)
    check_party_limits(genesis.directory)


def check_shared_genesis(genesis: Genesis, *, world_id: str, pinned: str) -> None:
    """Verify the genesis that a party is about to join.

    It must have the ``pinned`` hash and the given ``world_id``, be valid, and belong to a shared world in which no
    party can decide alone. Raises HashMismatch, WrongWorld or another AgentWorldError otherwise.
    """
    if genesis_hash(genesis) != pinned:
        message = f"does not match the genesis that was found, whose hash is {genesis_hash(genesis)}"
        raise HashMismatch(message, field="spec.join.genesisHash", value=pinned, remedy="ask for the invitation again")
    if genesis.world_id != world_id:
        message = "does not match the world that spec.join.genesisHash identifies"
        raise WrongWorld(message, field="spec.worldId", value=world_id, remedy=f"use {genesis.world_id}")
    check_genesis(genesis)
    check_founded_together(genesis)


def build_member(node: NodePlan, peer_id: str, keys: tuple[KeyEntry, ...]) -> Member:
    """Build the membership directory entry of a planned validator."""
    return Member(member_id=node.node_id, peer_id=peer_id, keys=keys, weight=node.weight, roles=node.roles)


def sign_genesis(genesis: Genesis, signers: Iterable[Signer]) -> Genesis:
    """Return the genesis with the signatures of all ``signers`` added to it and to its membership directory.

    Raises InvalidField if the signers hold fewer governance keys than the threshold requires.
    """
    signers = list(signers)
    governance_key_ids = [entry.key_id for entry in genesis.directory.governance]
    count = len([signer for signer in signers if signer.key_id in governance_key_ids])
    if count < genesis.directory.governance_threshold:
        raise InvalidField(
            "the genesis has fewer governance signers than the threshold requires",
            field="governance",
            value=count,
            remedy=f"sign with {genesis.directory.governance_threshold} of the governance keys",
        )
    directory = genesis.directory
    for signer in signers:
        directory = add_signature(directory, signer)
    genesis = dataclasses.replace(genesis, directory=directory)
    for signer in signers:
        genesis = add_signature(genesis, signer)
    return genesis
