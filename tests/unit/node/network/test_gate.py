"""A node's proofs of the internal key, and the limits on its log of refused peers."""

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_core.peer_admission import PeerAdmission
from agentworld_node.network.gate import LOG_INTERVAL_SECONDS, MAX_LINES_PER_INTERVAL, PEER_LOG_INTERVAL_SECONDS, Gate
from agentworld_node.network.handlers import Counters

pytestmark = pytest.mark.quick


def test_a_node_proves_only_its_current_and_its_previous_key():
    gate, policies = Gate("own", Counters()), [AccessPolicy(internal_key=digit * 64) for digit in "abcc"]
    for policy in policies:
        gate.update(PeerAdmission(policy=policy))
    assert gate.proofs == (policies[2].key.node_proof("own"), policies[1].key.node_proof("own"))


def test_a_pass_takes_the_place_of_the_proofs_while_the_node_has_it():
    gate, policy = Gate("own", Counters()), AccessPolicy(internal_key="a" * 64)
    gate.update(PeerAdmission(policy=policy, own_pass="pass"))
    assert gate.proofs == ("pass",)
    gate.update(PeerAdmission(policy=policy))
    assert gate.proofs == (policy.key.node_proof("own"),)


def test_every_refusal_is_counted_but_few_are_logged(caplog):
    counters = Counters()
    gate = Gate("own", counters)
    for number in range(100):
        gate.record_refusal(f"peer-{number}", "192.0.2.1", now=0)
    assert (counters.snapshot()["connections_refused"], len(caplog.records)) == (100, MAX_LINES_PER_INTERVAL)
    caplog.clear()
    gate.record_refusal("peer-0", "192.0.2.1", now=LOG_INTERVAL_SECONDS)
    gate.record_refusal("peer-99", "192.0.2.1", now=LOG_INTERVAL_SECONDS)
    gate.record_refusal("peer-0", "192.0.2.1", now=PEER_LOG_INTERVAL_SECONDS)
    assert [record.args[0] for record in caplog.records] == ["peer-99", "peer-0"]
