"""Helpers for a World that is one party of a shared world.

The other parties are simulated only as far as this party's nodes could observe them.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
from typing import Any

from agentworld_client.errors import GatewayUnreachable
from agentworld_core.ids import peer_id_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.membership.directory import DirectoryChanges, is_quorum, key_entry, next_directory
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.membership.parties import with_party_labels
from agentworld_core.membership.party_cards import Card, read_card
from agentworld_core.messages import Directory, Genesis, Member, Revocation
from agentworld_core.planning.genesis import build_shared_genesis
from agentworld_core.signing import Ed25519Signer, unsigned
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_nodes import FakeNodes
from tests.unit.operator.harness import START_MS, Harness

GOVERNANCE = {name: Ed25519Signer(bytes([100 + n]) * 32) for n, name in enumerate(("ada", "bob", "eve", "zoe"))}
OTHERS = ("ada", "bob", "eve")
ADDRESS = "aurora.example:4001"
FETCHER = "aurora.genesis"


def card(party: str) -> Card:
    """Return the signed card of a simulated party with one validator."""
    governance = GOVERNANCE[party]
    key, identity = (Ed25519Signer(bytes([governance.seed[0] + more]) * 32) for more in (10, 20))
    keys, peer_id = (key_entry(key.public_key, 1),), peer_id_of(identity.public_key)
    member = Member(member_id=f"{party}-0", peer_id=peer_id, keys=keys, weight=1, roles=("validator", "storage"))
    member = with_party_labels(member, governance=governance.key_id, address=f"{party}.example:4100")
    return Card(key_entry(governance.public_key, 1), (member,)).signed([governance, key, identity])


def signed(draft: Draft, *parties: str) -> Draft:
    return functools.reduce(Draft.signed, (GOVERNANCE[party] for party in parties), draft)


def unsigned_genesis(*cards: Card, **spec: Any) -> Draft:
    world = parse_manifest(manifest("World", "commons", spec))
    return Draft(document=build_shared_genesis(world, cards, threshold=None, created_at_ms=START_MS, modules=()))


def founded(*cards: Card, **spec: Any) -> Genesis:
    """Return the complete genesis for these cards, signed by the simulated parties among them."""
    draft, others = unsigned_genesis(*cards, **spec), [item.party for item in cards if item.party in GOVERNANCE]
    for party in (*others, *others):
        draft = signed(draft, party) if draft.lacks() else draft
    assert not draft.lacks()
    return draft.document


class PartyNodes(FakeNodes):
    """The fake nodes of one party.

    Members of other parties are in sync unless they are listed in ``away``. The pod that fetches the genesis returns
    ``served``. ``board`` holds the drafts that are being gossiped.
    """

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self.away: list[str] = []
        self.served: Genesis | None = None
        self.board: list[Directory | Revocation] = []

    @property
    def others(self) -> list[str]:
        return [item.member_id for item in self.chain[-1].members if not item.member_id.startswith(self.world)]

    async def status(self, address: str) -> dict[str, Any]:
        seen = {name: name not in self.away for name in self.others}
        members = [
            {"node_id": name, "height": self.height, "connected": on, "in_step": on} for name, on in seen.items()
        ]
        return {**await super().status(address), "members": members}

    async def genesis(self, address: str) -> Genesis:
        if not address.startswith("10.9.9.9:"):
            return await super().genesis(address)
        if self.served is None:
            raise GatewayUnreachable(f"{address} does not answer")
        return self.served

    async def drafts(self, address: str) -> list[Directory | Revocation]:
        self._at(address)
        return [item for item in self.board if not isinstance(item, Directory) or item.epoch > len(self.chain)]

    async def offer_draft(self, address: str, document: Directory | Revocation) -> None:
        self._at(address)
        self.offer(Draft(document=document, current=self.chain[-1]))

    def offer(self, draft: Draft) -> None:
        copies = [item for item in self.board if unsigned(item) == unsigned(draft.document)]
        draft = functools.reduce(Draft.merged, [Draft(document=item) for item in copies], draft)
        self.board = [*(item for item in self.board if item not in copies), draft.document]

    def cosign(self, *parties: str) -> None:
        """Add the signatures of other parties to all pending drafts."""
        for item in [item for item in self.board if item.epoch > len(self.chain)]:
            self.offer(signed(Draft(document=item, current=self.chain[-1]), *parties))

    def propose(self, changes: DirectoryChanges, *parties: str) -> None:
        """Gossip a draft of the next membership directory, signed by other parties."""
        document = next_directory(self.chain[-1], changes, now_ms=self.now_ms())
        document = dataclasses.replace(document, expires_at_ms=self.now_ms() + 86_400_000)
        self.offer(signed(Draft(document=document, current=self.chain[-1]), *parties))

    def snapshot(self) -> tuple[Any, ...]:
        return *super().snapshot(), [*self.board]

    def step(self) -> None:
        # Hide the pod that fetches the genesis from the fake kubelet, because it runs no node.
        fetcher = self.kube.objects.pop(("Pod", "default", FETCHER), None)
        super().step()
        if fetcher is not None:
            fetcher.setdefault("status", {"phase": "Running", "podIP": "10.9.9.9"})
            self.kube.objects["Pod", "default", FETCHER] = fetcher

    def _can_commit(self) -> bool:
        own = [node.node_id for node in self.nodes.values() if node.synced and self._signing_key(node)]
        return is_quorum(self.chain[-1], [*own, *(name for name in self.others if name not in self.away)])


async def with_card(replicas: int = 1, join: dict[str, Any] | None = None, **spec: Any) -> Harness:
    """Return a party that has published its card and is waiting for the genesis."""
    harness = Harness()
    harness.nodes = PartyNodes(harness.kube, "aurora")
    harness.restart()
    join = {"addresses": [ADDRESS, "aurora.example:4002"][:replicas]} if join is None else join
    await harness.edit(worldId="commons", validators={"replicas": replicas}, join=join, **spec)
    return harness


def own_card(harness: Harness) -> Card:
    return read_card(harness.world["card"], field="status.card")


async def pin(harness: Harness, genesis: Genesis) -> None:
    """Let the peers serve a genesis, pin its hash in ``spec.join``, and wait until the World has converged."""
    harness.nodes.served = genesis
    await harness.edit(join={"genesisHash": genesis_hash(genesis), "peers": ["first.example:4200"]})


async def founder(replicas: int = 1, others: tuple[str, ...] = OTHERS, **spec: Any) -> Harness:
    """Return a running party of a shared world that was founded with its card."""
    harness = await with_card(replicas, **spec)
    await pin(harness, founded(own_card(harness), *map(card, others)))
    return harness


def waiting(harness: Harness) -> dict[str, Draft]:
    """Return the drafts that are waiting for signatures, by file name."""
    found = harness.kube.objects.get(("ConfigMap", "default", "aurora-unsigned"), {}).get("binaryData") or {}
    return {name: read_draft(base64.b64decode(data), file=name) for name, data in found.items()}


def hand_in(harness: Harness, draft: Draft) -> None:
    """Put a draft into the ConfigMap of unsigned documents, as an administrator does after signing it."""
    data = base64.b64encode(draft.encode()).decode()
    harness.kube.merge("ConfigMap", "aurora-unsigned", {"binaryData": {draft.file_name: data}})
