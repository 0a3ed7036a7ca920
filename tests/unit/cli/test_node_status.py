"""The summary of a node's revocation comparison in the CLI's status output."""

from agentworld_cli.node_status import describe_revocation_sync
from agentworld_client.nodes.status import MemberRevocations, Reconciliation

NOON = 1_767_268_800_000


def test_member_that_is_not_in_sync_is_listed_with_its_state_and_time(text_snapshot):
    same, other = (MemberRevocations(node_id=name, state="in_sync", since_ms=NOON) for name in ("v1", "v2"))
    assert describe_revocation_sync(Reconciliation()) == "not compared by this node"
    agreed = describe_revocation_sync(Reconciliation(compared_ms=NOON, members=(same, other)))
    assert not any(name in agreed for name in ("v1", "v2"))
    assert agreed == text_snapshot
    away = MemberRevocations(node_id="v2", state="silent", since_ms=NOON)
    found = Reconciliation(compared_ms=NOON, members=(same, away))
    listed = describe_revocation_sync(found)
    assert ("v1" in listed, "v2" in listed, "2026-01-01 12:00:00 UTC" in listed) == (False, True, True)
    assert listed == text_snapshot
