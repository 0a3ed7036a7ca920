"""Creation and lookup of a party on this machine.

A party is one of the independent operators of a shared world. It has a world directory with keys and manifests even
before it founds or joins a world.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from agentworld_cli.local_worlds import default_base_dir, local_worlds, record_world, world_arguments
from agentworld_control.party import build_card
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_id, id_like
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import GROUP
from agentworld_core.membership.addresses import check_address
from agentworld_core.membership.drafts import strip_signatures
from agentworld_core.membership.party_cards import Card, Invitation
from agentworld_core.messages import Genesis
from agentworld_core.planning.genesis import check_shared_genesis
from agentworld_core.planning.topology import Topology
from agentworld_supervisor.desired import DesiredState, merge_manifests
from agentworld_supervisor.files import write_file
from agentworld_supervisor.instance import claim_instance
from agentworld_supervisor.joining import save_invitation
from agentworld_supervisor.lockfile import SupervisorLock
from agentworld_supervisor.manifests import parse_documents
from agentworld_supervisor.world_dir import EDITABLE_MANIFESTS, WorldDir


@dataclass(frozen=True)
class Party:
    """A party on this machine: its world directory and the desired state from its manifests."""

    world_files: WorldDir
    declared: DesiredState

    @property
    def topology(self) -> Topology:
        """The planned nodes of this party."""
        return self.declared.topology()

    def card(self) -> Card:
        """Build the party's card: its signed name, public keys and addresses.

        Raises InvalidField if one of its keys is missing.
        """
        identities = {node.name: self.world_files.identity(node.node_id) for node in self.topology.members}
        card = build_card(self.world_files, self.topology, identities)
        if card is None:
            raise InvalidField(
                "is missing a key",
                field=str(self.world_files.folder),
                remedy="run `agentworld status` to see which key is missing",
            )
        return card

    def adopt_genesis(self, genesis: Genesis, invitation: Invitation) -> None:
        """Store the fully signed genesis in the party's directory, and delete the partly signed documents.

        The genesis hash is written to the manifests first, so an interruption cannot leave a genesis that they do not
        name.
        """
        self.pin(genesis, invitation.peers)
        save_invitation(self.world_files, invitation)
        self.world_files.save_genesis(genesis)
        self.world_files.save_unsigned({}, before=self.world_files.unsigned())

    def pin(self, genesis: Genesis, peers: Sequence[str]) -> None:
        """Verify the genesis, and write its hash and the peers into the party's manifests."""
        pinned = genesis_hash(genesis)
        check_shared_genesis(genesis, world_id=genesis.world_id, pinned=pinned)
        join = {"genesisHash": pinned, "peers": list(dict.fromkeys(peers))}
        manifests = _with_spec_fields(self.declared.manifests(), {"worldId": genesis.world_id}, join)
        self.world_files.save_manifests(manifests)
        write_file(
            self.world_files.folder / EDITABLE_MANIFESTS, yaml.safe_dump_all(manifests, sort_keys=False).encode()
        )


@contextmanager
def open_party(name: str | None, data: Path | None, addresses: list[str], *, new: bool = False) -> Iterator[Party]:
    """Yield the party with this name or in the directory ``data``, creating its manifests and keys if needed.

    ``addresses`` are those at which other parties reach its validators. ``new`` requires a party that has no genesis
    yet. The directory of a party without a genesis is locked while the context is open.

    Raises InvalidField if the directory contains a world that is not shared. It also does so if the party has a genesis
    and ``new`` or ``addresses`` is set.
    """
    name = name and check_id(name, field="NAME")
    for address in addresses:
        check_address(address, field="--address")
    world_dir = data or (default_base_dir() / name if name else find_party_dir(new=new))
    world_files = WorldDir(world_dir)
    stored, has_genesis = world_files.manifests(), world_files.genesis() is not None
    name = name or _machine_name()
    manifests = stored or [empty_world_manifest(name)]
    if stored and not _desired_state(stored).topology().party:
        raise InvalidField(
            "contains a world that is not shared", field=str(world_dir), remedy="choose another name for the party"
        )
    if has_genesis and (new or addresses):
        remedy = (
            f"start it with `agentworld up {world_arguments(world_dir)}`. To change its addresses,"
            f" edit {EDITABLE_MANIFESTS} in that directory"
        )
        raise InvalidField("is already a party to a shared world", field=str(world_dir), remedy=remedy)
    if has_genesis:
        yield Party(world_files, _desired_state(stored))
        return
    if addresses or not stored:
        # The validator also serves clients, because a separate gateway could not reach members that have no address.
        nodes = {"validators": {"replicas": len(addresses) or 1}, "gateway": {"replicas": 0}}
        manifests = _with_spec_fields(manifests, nodes, {"addresses": addresses})
    party = Party(world_files, _desired_state(manifests))
    world_files.prepare()
    lock = SupervisorLock(world_files.folder)
    lock.acquire()
    try:
        claim_instance(world_files.folder, party.topology.party)
        world_files.save_manifests(manifests)
        world_files.create_initial_keys(party.topology)
        record_world(world_dir, "")
        yield party
    finally:
        lock.release()


def find_party_dir(*, new: bool, invited_to: str = "") -> Path:
    """Return the directory of the party to use when the user has not named one.

    This is the only party on this machine. With ``new``, parties that already have a genesis are ignored. If that
    leaves none, a party whose genesis has the hash ``invited_to`` is used. The last resort is a default directory that
    is named after the host.

    Raises InvalidField if several parties qualify.
    """
    world_dirs = [WorldDir(world.folder) for world in local_worlds()]
    worlds = [
        (world_files, world_files.genesis())
        for world_files in world_dirs
        if any("join" in _spec(item) for item in world_files.manifests())
    ]
    candidates = [world_files for world_files, genesis in worlds if not (new and genesis)]
    if not candidates:
        invited = [
            world_files
            for world_files, genesis in worlds
            if genesis and invited_to in (genesis_hash(genesis), genesis_hash(strip_signatures(genesis)))
        ]
        candidates = invited[:1]
    if len(candidates) > 1:
        names = ", ".join(world_files.folder.name for world_files in candidates)
        raise InvalidField("there are several parties on this machine", field="NAME", remedy=f"specify one of {names}")
    return candidates[0].folder if candidates else default_base_dir() / _machine_name()


def _machine_name() -> str:
    return id_like(socket.gethostname().partition(".")[0]) or "me"


def empty_world_manifest(name: str) -> dict[str, Any]:
    """Return the manifest of a World named ``name`` with an empty spec."""
    return {"apiVersion": f"{GROUP}/v1alpha1", "kind": "World", "metadata": {"name": name}, "spec": {}}


def _spec(manifest: dict[str, Any]) -> dict[str, Any]:
    return dict(manifest.get("spec") or {})


def _with_spec_fields(
    manifests: list[dict[str, Any]], spec: dict[str, Any], join: dict[str, Any]
) -> list[dict[str, Any]]:
    """Return ``manifests`` with ``spec`` merged into the World's spec, and ``join`` into its ``spec.join``."""
    return [
        {**item, "spec": {**_spec(item), **spec, "join": {**_spec(item).get("join", {}), **join}}}
        if item["kind"] == "World"
        else item
        for item in manifests
    ]


def _desired_state(manifests: list[dict[str, Any]]) -> DesiredState:
    parsed = parse_documents(("the party", item) for item in manifests).manifests
    return merge_manifests(None, parsed, has_genesis=False, signing_keys={})[0]
