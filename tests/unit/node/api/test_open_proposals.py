"""The status of a node lists the proposals that can still be applied."""

import pytest

from agentworld_node.api.open_proposals import OpenProposals
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, GovernedWorld

pytestmark = pytest.mark.quick


CHANGES = {"patch": [{"set": {"path": ["motto"], "value": "onward"}}]}


def test_a_proposal_is_listed_until_it_is_closed_or_its_base_is_outdated():
    world, reader = GovernedWorld(), OpenProposals()

    def listed() -> list[tuple[int, str, int]]:
        return [(proposal.number, proposal.state, len(proposal.key_ids)) for proposal in reader.read(world.tree)]

    assert listed() == []
    first, second, third = (world.propose(CHANGES) for _ in range(3))
    assert world.do(AUTHOR, "proposal.reject", {"proposal": second, "reason": "a duplicate"}).ok
    assert listed() == [(first, "proposed", 1), (third, "proposed", 1)]
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": first}).ok
    assert world.do(APPROVER, "proposal.approve", {"proposal": first}).ok
    assert listed() == [(first, "approved", 2), (third, "proposed", 1)]
    assert world.do(AUTHOR, "proposal.apply", {"proposal": first}).ok
    assert listed() == []
