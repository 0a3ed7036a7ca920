"""Connect the validators of a local party to the other parties while they are not members yet.

``agentworld join`` stores the invitation, and the supervisor deletes it once the party is a member.
"""

from __future__ import annotations

from agentworld_control.party import issue_passes
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.party_cards import Invitation, read_invitation
from agentworld_core.messages import Directory
from agentworld_core.planning.topology import Topology, remote_peer_entries
from agentworld_supervisor.files import write_file
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import unix_ms

_INVITATION_FILE = "invitation"


def save_invitation(world_dir: WorldDir, invitation: Invitation) -> None:
    """Store an invitation if it admits a new party."""
    if invitation.grant is not None:
        write_file(world_dir.folder / _INVITATION_FILE, invitation.text().encode())


def prepare_peering(
    world_dir: WorldDir, topology: Topology, *, directory: Directory
) -> tuple[list[dict[str, object]], dict[str, str]]:
    """Return the other parties' entries for the peers file, and the passes of this party's validators.

    ``directory`` is the newest known membership directory.
    """
    if not topology.party:
        return [], {}
    path, entries = world_dir.folder / _INVITATION_FILE, remote_peer_entries(topology, directory)
    invitation = world_dir.read(path, lambda data: read_invitation(data.decode(), field=str(path)))
    grant = None if invitation is None else invitation.grant
    own_ids = [peer_id_of(world_dir.identity(node.node_id).public_key) for node in topology.members]
    member_ids = [member.peer_id for member in directory.members]
    if invitation is not None and grant is not None and directory.epoch < grant.epoch:
        # Our nodes must admit the members that have joined after this directory, because no founder may be left.
        later_ids = [peer_id for peer_id in invitation.peer_ids if peer_id not in (*member_ids, *own_ids)]
        entries += [{"peer_id": peer_id, "addresses": []} for peer_id in later_ids]
    elif invitation is not None and any(peer_id in member_ids for peer_id in own_ids):
        path.unlink()
    passes = issue_passes(world_dir, topology, directory=directory, peer_ids=own_ids, now_ms=unix_ms(), grant=grant)
    return entries, passes
