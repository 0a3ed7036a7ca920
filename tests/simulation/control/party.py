"""A World with ``spec.join``, beside other parties that exist only as far as its nodes could observe them.

The World first publishes its card, and may be edited before the other parties found the world with it or admit it.
They sign every document that reaches them, one party in each step, unless they are away.
"""

from __future__ import annotations

import random
import re
from collections.abc import Collection
from types import MappingProxyType

from agentworld_client.nodes.status import NOT_COMPARED
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges, find_member, is_quorum
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import members_by_party, removal_changes, with_party_labels
from agentworld_core.messages import Directory
from agentworld_core.planning.rollout import PARTY_TURN_MS
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.reconcile.backend import keys_in
from tests.simulation.control.cluster import SimulatedCluster, assign_addresses
from tests.simulation.control.cluster_oracles import ClusterOracles
from tests.simulation.control.edits import EDITS, SIMULATED_CLUSTER, Step, draw_steps, edit
from tests.simulation.control.fields import without
from tests.simulation.control.oracles import require
from tests.simulation.control.remedies import remedy
from tests.simulation.control.user import NAME, WORLD, Key, Spec, User, merged
from tests.unit.operator.fake_kube import Object
from tests.unit.operator.fake_nodes import Node
from tests.unit.operator.harness import Harness
from tests.unit.operator.parties import GOVERNANCE, PartyNodes, card, founded, own_card, signed
from tests.unit.operator.slow_nodes import SlowNodes

PARTY = "party"

_CARDS = {name: card(name) for name in GOVERNANCE}
_KEY_IDS = {key.key_id for item in _CARDS.values() for key in (item.governance, *item.members[0].keys)}
_INVITATION = {"peers": ["first.example:4200"]}
_NOT_FOR_A_PARTY = ("go-offline", "replace-governance", "deploy", "assign-agent-key")
"""The edits that assume that the World governs alone."""


class SlowPartyNodes(PartyNodes, SlowNodes):
    """The slow nodes of one party, which count the other parties' members toward a quorum."""

    @property
    def others(self) -> list[str]:
        return [item.member_id for item in self.chain[-1].members if item.member_id[:-2] in GOVERNANCE]

    @property
    def present(self) -> list[str]:
        return [name for name in self.others if name not in self.away]

    def step(self) -> None:
        super().step()
        if not (self.chain and self.nodes):
            return
        current = self.chain[-1]
        self.board = [item for item in self.board if not isinstance(item, Directory) or item.epoch > current.epoch]
        for item in list(self.board):
            draft = Draft(document=item, current=current)
            missing = {key.key_id for shortfall in draft.lacks() for key in shortfall.keys}
            if willing := [name[:-2] for name in self.present if GOVERNANCE[name[:-2]].key_id in missing]:
                self.offer(signed(draft, willing[0]))
                self.is_busy = True

    def _can_commit(self) -> bool:
        return SlowNodes._can_commit(self)

    def _is_quorum(self, nodes: list[Node]) -> bool:
        return is_quorum(self.chain[-1], [*self.present, *_listed(self.chain[-1], nodes)])

    def _contact_problem(self, node: Node) -> str:
        if not self.chain:
            return ""
        latest = self.pending or self.chain[-1]
        reached = {node.node_id, *self.present, *_listed(latest, self.nodes.values())}
        return "" if is_quorum(latest, reached) else NOT_COMPARED


def _listed(directory: Directory, nodes: Collection[Node]) -> list[str]:
    return [item.member_id for item in directory.members if any(node.peer_id == item.peer_id for node in nodes)]


class SimulatedParty(SimulatedCluster):
    replica_counts = (1, 1, 2, 2, 3)
    first_spec = MappingProxyType({"worldId": "commons", "join": {}})
    nodes_class = SlowPartyNodes
    nodes: SlowPartyNodes

    def _write(self, key: Key, resource: Object) -> bool:
        """Let the genesis hash be set once, as the CRD does."""
        live = self.resources(key[0]).get(key[1])
        if key != WORLD or live is None or "genesisHash" in live["spec"]["join"]:
            return super()._write(key, resource)
        unpinned = merged(resource, {"spec": {"join": {"genesisHash": None}}})
        if not super()._write(key, {**unpinned, "spec": {"join": {}} | unpinned["spec"]}):
            return False
        self.kube.merge(*key, {"spec": {"join": resource["spec"]["join"]}})
        return True

    async def step(self) -> bool:
        has_changed = await super().step()
        if not has_changed and "the parties take turns" in self.condition(WORLD, "Progressing").get("message", ""):
            self.skip(PARTY_TURN_MS // 4)
            return not self.resources("World")[NAME]["spec"].get("paused")
        return has_changed

    async def _is_reconcile_due(self) -> bool:
        return await super()._is_reconcile_due() or await self.harness.needs_reconcile()

    def heal(self) -> None:
        super().heal()
        self.nodes.away = []

    def lose_cluster(self) -> None:
        served = self.nodes.served
        super().lose_cluster()
        self.nodes.served = served

    def block_signers(self) -> dict[str, Ed25519Signer]:
        others = [Ed25519Signer(bytes([signer.seed[0] + 10]) * 32) for signer in GOVERNANCE.values()]
        return super().block_signers() | {signer.key_id: signer for signer in others}

    def private_key_ids(self) -> set[str]:
        return super().private_key_ids() | _KEY_IDS

    def approve_proposals(self, signers: Collection[Ed25519Signer]) -> None:
        super().approve_proposals([*signers, *GOVERNANCE.values()])


class PartyOracles(ClusterOracles):
    plane: SimulatedParty

    def wanted_weights(self) -> dict[str, int]:
        return super().wanted_weights() | dict.fromkeys(self.plane.nodes.others, 1)

    def wanted_fault_model(self) -> str:
        return self.plane.chain[0].fault_model

    def _check_drafts(self) -> None:
        """Accept every draft, because another party may propose what this one does not want."""

    def _check_governance(self) -> None:
        self.reached["party done"] += 1
        key = self.plane.resources("MembershipKey").get(f"{NAME}-governance")
        if self.plane.has_seen(key):
            governing = [item.key_id for item in self.plane.chain[-1].governance]
            is_trusted = any(row["keyId"] in governing for row in key["status"].get("keys", []))
            require(is_trusted, "STATUS", "the party is done, but its key does not govern")

    async def start_without_history(self, fresh: Harness, spec: Spec) -> None:
        fresh.nodes = PartyNodes(fresh.kube, NAME)
        fresh.restart()
        await super().start_without_history(fresh, merged(spec, {"join": {"genesisHash": None}}))
        assign_addresses(fresh.kube)
        # A load balancer keeps its port when its entry in addresses is removed, because the other parties know it.
        for name, service in self.plane.resources("Service").items():
            if (
                name.endswith("-p2p")
                and name in fresh.kube.names("Service")
                and service["spec"]["type"] == "LoadBalancer"
            ):
                fresh.kube.read("Service", name)["spec"]["ports"][0]["port"] = service["spec"]["ports"][0]["port"]
        await fresh.settle()
        genesis = founded(own_card(fresh), *(_CARDS[name[:-2]] for name in self.plane.nodes.others))
        fresh.nodes.served = genesis
        fresh.apply(*WORLD, join={"genesisHash": genesis_hash(genesis)})
        await fresh.settle()


def draw_party_steps(rng: random.Random) -> list[Step]:
    """Draw the steps of any World, and mix in those of a party. A few of them may come before it joins."""
    own = [name for name, item in EDITS.items() if PARTY in item.planes and item.weight]
    steps = []
    for name, number in draw_steps(rng, SIMULATED_CLUSTER):
        is_replaced = name in _NOT_FOR_A_PARTY or (name in EDITS and name != "undo" and rng.random() < 0.2)
        steps.append((rng.choice(own) if is_replaced else name, number))
    start = rng.choice([0, 0, 2, 5])
    return [*steps[:start], ("join", rng.randrange(10_000)), rng.choice([("settle", 1), ("wait", 3)]), *steps[start:]]


@edit(0, [PARTY], World="join.genesisHash join.peers")
async def join(user: User, rng: random.Random) -> None:
    """Let the other parties found the world, with this party's card or without it, and copy their invitation."""
    _join(user, is_founder=rng.random() < 0.7)


@remedy(r"send this party's card to the other parties")
def send_card(user: User, _key: Key, _match: re.Match[str]) -> None:
    _join(user, is_founder=True)


def _join(user: User, *, is_founder: bool) -> None:
    nodes = user.plane.nodes
    if nodes.served is None:
        is_founder = is_founder and "card" in user.plane.resources("World").get(NAME, {}).get("status", {})
        nodes.served = founded(*([own_card(user.plane.harness)] if is_founder else []), *_CARDS.values())
        user.notes.append(f"the world is founded {'with' if is_founder else 'without'} this party")
    user.edit(WORLD, {"join": {"genesisHash": genesis_hash(nodes.served), **_INVITATION}})


@remedy(r"[Ss]end its card to another party")
def be_admitted(user: User, _key: Key, _match: re.Match[str]) -> None:
    if "card" not in user.plane.harness.world:
        return
    new, current = own_card(user.plane.harness), user.plane.chain[-1]
    changes = DirectoryChanges(
        members=[*current.members, *new.members], governance=[*current.governance, new.governance]
    )
    _propose(user, changes, "admit this party")


@remedy(r"kubectl agentworld sign \S+ -n \S+ --document (\S+\.cbor)")
def sign_as_party(user: User, _key: Key, match: re.Match[str]) -> None:
    secrets = user.plane.resources("Secret").values()
    held = {key_id: signer for secret in secrets for key_id, signer in keys_in(secret).items()}
    for draft in user.plane.drafts():
        signers = [held[key.key_id] for item in draft.lacks() for key in item.keys if key.key_id in held]
        if draft.file_name == match[1] and signers:
            user.plane.replace_draft(draft.file_name, draft.signed(signers[0]))
            user.notes.append(f"sign {draft.file_name} as this party")


@remedy(r"does not belong to this party \(got '(\w+)'\)")
def remove_foreign_validator(user: User, _key: Key, match: re.Match[str]) -> None:
    keys = [key for key, spec in user.git.items() if match[1] in (key[1], spec.get("validator"))]
    if keys:
        user.commit(dict.fromkeys(keys))


@remedy(r"one of its own validators votes. Start any suspended validator")
def start_validators(user: User, _key: Key, _match: re.Match[str]) -> None:
    for name, validator in user.plane.resources("Validator").items():
        if validator["spec"].get("suspend"):
            user.edit(("Validator", name), {"suspend": None})


def _propose(user: User, changes: DirectoryChanges, what: str, *, signers: int | None = None) -> None:
    user.notes.append(f"the other parties propose to {what}")
    user.plane.nodes.propose(changes, *(name[:-2] for name in user.plane.nodes.present[:signers]))


_ADDRESSES = [[f"{host}.example:{30001 + number}" for number in range(3)] for host in ("aurora", "moved")]
_SETTINGS: list[Spec] = [
    *({"join": {"addresses": addresses}} for addresses in (*_ADDRESSES, _ADDRESSES[0][:1])),
    {"join": {"service": {"type": "NodePort"}, "addresses": _ADDRESSES[0]}},
    *({"join": {"service": {"type": kind}}} for kind in ("NodePort", "ClusterIP")),
    {"join": {"service": {"annotations": {"example.com/team": "games"}}}},
]


@edit(1, [PARTY], World=_SETTINGS)
async def expose_party(user: User, rng: random.Random) -> None:
    """Change the addresses or the Services of a party's validators."""
    setting = rng.choice(_SETTINGS)
    spec = merged(user.spec, without(setting) if merged(user.spec, setting) == user.spec else setting)
    user.commit_all(user.git | {WORLD: {"join": {}} | spec})


@edit(1, [PARTY])
async def lose_parties(user: User, rng: random.Random) -> None:
    """Take other parties away, which may cost the quorum, or bring them back."""
    nodes = user.plane.nodes
    nodes.away = [] if nodes.away else [f"{name}-0" for name in rng.sample([*GOVERNANCE], rng.choice([1, 2, 3]))]
    user.notes.append(f"parties that are away: {nodes.away}")


@edit(1, [PARTY])
async def follow_parties(user: User, rng: random.Random) -> None:
    """Let another party move to a new address, or leave the world."""
    if not user.plane.chain or not user.plane.nodes.present:
        return
    current, name = user.plane.chain[-1], user.plane.nodes.present[0]
    party = name[:-2]
    if rng.random() < 0.4 and len(user.plane.nodes.others) == len(GOVERNANCE) and NAME in members_by_party(current):
        _propose(user, removal_changes(current, [party]), f"remove {party}", signers=1)
        return
    address = f"host-{rng.randrange(100)}.example:4100"
    moved = with_party_labels(find_member(current, name), governance=GOVERNANCE[party].key_id, address=address)
    members = [moved if item.member_id == name else item for item in current.members]
    _propose(user, DirectoryChanges(members=members), f"move {party} to {address}", signers=1)
