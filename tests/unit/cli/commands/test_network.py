"""``agentworld network doctor`` reports each kind of connectivity problem with a remedy."""

from typing import Any

import pytest

from agentworld_cli.commands.network import find_problems
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.consensus.status import CLOCKS_DIFFER, ProgressVerdict

pytestmark = pytest.mark.quick


WELL = NodeStatus(node_id="v0", sync_state="in_sync")
BEHIND = NodeStatus(node_id="v0", sync_state="lagging", sync_reason="90 blocks behind")
CLOCKS = NodeStatus(
    sync_state="in_sync", progress=ProgressVerdict(state=CLOCKS_DIFFER, message="the block is ahead by 70 s")
)


def peer(name: str, **changes: Any) -> dict[str, Any]:
    return {"peer_id": f"12D3{name}", "node_id": name, "listed": True, "connected": True, "bans": [], **changes}


def document(*peers: dict[str, Any], heard_by: int | None = 1, inbound: int = 0) -> dict[str, Any]:
    dropped = {"outbound": 0, "gossip": 0, "inbound": inbound}
    return {"peers": peers, "unresolved": [], "discovery": {"heard_by": heard_by}, "messages": 1000, "dropped": dropped}


BAN = {"subject": "head", "reason": "is forged", "ends_in_ms": 9_000}


@pytest.mark.parametrize(
    ("status", "found", "tokens"),
    [
        (WELL, document(peer("v1"), peer("v2")), []),
        (WELL, document(), []),  # the only node of its world
        (WELL, document(peer("v1"), heard_by=None, inbound=10), []),
        (WELL, document(peer("v1"), peer("v2", connected=False)), ["v2"]),
        (BEHIND, document(), ["peer"]),
        (
            BEHIND,
            document(peer("v1", connected=False), peer("v2", connected=False), heard_by=0),
            ["2"],
        ),
        (
            BEHIND,
            {**document(peer("v1", connected=False)), "unresolved": ["v1.peers"]},
            ["v1.peers"],
        ),
        (BEHIND, document(peer("v1")), ["90 blocks behind"]),
        (CLOCKS, document(peer("v1")), ["the block is ahead by 70 s"]),
        (
            WELL,
            document(peer("v1", bans=[BAN]), peer("", listed=False, connected=False, bans=[BAN])),
            ["v1", "12D3"],
        ),
        (WELL, document(peer("v1"), inbound=11), ["11"]),
        (WELL, document(peer("v1"), heard_by=0), ["peer"]),
    ],
    ids=[
        *("healthy", "single-node", "few-drops", "one-disconnected", "no-peers", "all-disconnected", "dns"),
        *("lagging", "clocks", "bans", "many-drops", "no-discovery"),
    ],
)
def test_each_problem_is_reported_once_with_a_remedy(status, found, tokens, text_snapshot):
    told = list(find_problems(status, found))
    assert all(token in finding.cause for token, finding in zip(tokens, told, strict=True))
    assert [f"{finding.cause}; {finding.remedy}" for finding in told] == text_snapshot
    assert all(finding.remedy for finding in told)
