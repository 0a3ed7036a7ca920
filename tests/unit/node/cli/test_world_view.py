"""The text that the CLI shows for a local world."""

from __future__ import annotations

import json

import pytest

from agentworld_core.hashing import content_id
from agentworld_core.ids import peer_id_of
from agentworld_node.cli.world_view import observe_command
from agentworld_node.supervisor.status import NodeState, WorldState

NAMES = ("ada-0", "ada-1", "ada-2", "bo-0")


@pytest.mark.parametrize("runs", NAMES[:3])
def test_observe_command_uses_a_running_local_node_as_peer(tmp_path, runs):
    ids = [peer_id_of(bytes.fromhex(content_id(name.encode()))) for name in NAMES]
    rows = [{"node_id": name, "peer_id": id_, "addresses": [f"{name}:1"]} for name, id_ in zip(NAMES, ids, strict=True)]
    (tmp_path / "peers.json").write_text(json.dumps(rows))
    down = iter(("Suspended", "Failed"))
    nodes = [
        NodeState(name=name, node_id=name, kind="validator", phase="Lagging" if name == runs else next(down))
        for name in NAMES[:3]
    ]
    state = WorldState(world="ada", world_id="w", genesis_hash="ab", gateway="", data=str(tmp_path), nodes=tuple(nodes))
    assert observe_command(state).endswith(f"--peer {runs}:1")
