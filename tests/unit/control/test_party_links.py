"""Parties that cannot reach each other say so, although the world still has a quorum."""

import dataclasses
from typing import Any

import pytest

from agentworld_client.nodes.status import IN_SYNC, NOT_COMPARED, SYNCING, MemberSeen, NodeStatus
from agentworld_control.party_links import CONNECT_GRACE_MS, check_party_links
from tests.unit.control.parties import SharedPoller
from tests.unit.control.test_parties import world as world  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.quick


RELAYED = MemberSeen(node_id="bo-0", connected=False, in_step=True)
ADA = NodeStatus(node_id="ada-0", voting=True, sync_state=IN_SYNC, uptime_ms=CONNECT_GRACE_MS, members=(RELAYED,))


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"members": (dataclasses.replace(RELAYED, connected=True),)}, id="connected"),
        pytest.param({"members": (dataclasses.replace(RELAYED, in_step=False),)}, id="other_is_down"),
        pytest.param({"members": (dataclasses.replace(RELAYED, node_id="ada-1"),)}, id="own_validator"),
        pytest.param({"uptime_ms": CONNECT_GRACE_MS - 1}, id="just_started"),
        pytest.param({"sync_state": SYNCING}, id="syncing"),
        pytest.param({"voting": False}, id="gateway"),
    ],
)
def test_only_a_missing_link_between_running_validators_of_two_parties_is_reported(changes):
    assert len(list(check_party_links([ADA], ["bo-0"]))) == 1
    assert list(check_party_links([dataclasses.replace(ADA, **changes)], ["bo-0"])) == []


def test_a_missing_link_is_still_reported_when_it_costs_the_quorum():
    waiting = dataclasses.replace(ADA, sync_state=SYNCING, sync_reason=NOT_COMPARED, sync_kind="no_quorum", lag=0)
    assert len(list(check_party_links([waiting], ["bo-0"]))) == 1


async def test_status_names_the_validators_until_they_connect_even_if_a_party_is_absent(world, monkeypatch):
    ada, report, seen = world["ada"], SharedPoller._report, {"bo-0": RELAYED}

    def report_as_seen(poller: SharedPoller, config: Any, genesis: str) -> NodeStatus:
        status: NodeStatus = report(poller, config, genesis)
        members = tuple(seen.get(member.node_id, member) for member in status.members)
        return dataclasses.replace(status, members=members, uptime_ms=CONNECT_GRACE_MS)

    monkeypatch.setattr(SharedPoller, "_report", report_as_seen)
    await ada.passes(2)
    reason, message = ada.condition("FaultTolerant")
    assert (ada.base.phase, ada.base.voting, reason) == ("Running", 4, "PartyUnreachable")
    assert "ada-0 and bo-0" in message
    seen.clear()
    await ada.passes(2)
    assert ada.condition("FaultTolerant")[0] != "PartyUnreachable"

    seen |= {"bo-0": RELAYED, "cy-0": MemberSeen(node_id="cy-0")}
    await ada.passes(2)
    reason, message = ada.condition("FaultTolerant")
    assert (reason, "cy-0" in message, "ada-0 and bo-0" in message) == ("OthersAway", True, True)
