"""Tests that a status is truncated to the CRD's limits. The API server would reject a larger one on every attempt."""

from agentworld_client.nodes.status import AlertsState, LastAlert, NodeStatus
from agentworld_control.membership_result import MembershipResult
from agentworld_core.codec import encode
from agentworld_core.messages import Equivocation, Proposal, Revocation
from agentworld_core.planning.topology import plan_world
from agentworld_operator.plan.observation import ClusterObservation, LeaseHolder
from agentworld_operator.resources.objects import to_base64
from agentworld_operator.status.alerts import redelivery_rows
from agentworld_operator.status.facts import WorldFacts
from agentworld_operator.status.world import world_status
from tests.chart.crd import status_errors
from tests.unit.core.manifests.samples import manifest, world

EMPTY_CLUSTER = ClusterObservation(
    live_pods=(),
    updating_deployments=(),
    unsettled_followers={},
    canary_failures={},
    validators={},
    gateways={},
    observers={},
    restarting=(),
    observer_address="",
    pending_load_balancers=(),
    foreign=(),
    refused=(),
    leader_lease=None,
    comparer="",
    redelivery_holders={},
)


def revocation(number: int) -> Revocation:
    return Revocation(
        world_id="aurora",
        key_id=f"{number:032x}",
        reason="lost",
        revoked_at_ms=number * 1000,
        requester_id="root",
        signatures=(),
    )


def test_truncation_keeps_the_newest_rows_and_the_full_counts():
    last = [LastAlert(node_id=f"n{number}", code="disk_full", raised_ms=number * 1000) for number in range(600)]
    topology = plan_world(world(), (), ())
    statuses = {"aurora-0": NodeStatus(alerts=AlertsState(accepted=600, delivered=600, last=tuple(last)))}
    facts = WorldFacts(
        topology=topology,
        now_ms=1,
        membership=MembershipResult(statements={item.key_id: item for item in map(revocation, range(1100))}),
        statuses=statuses,
        replay_rows=redelivery_rows(topology, statuses, [], lease_holders={}, now_ms=1),
        followers=tuple(f"gateway-{number}" for number in range(300)),
        cluster=EMPTY_CLUSTER,
        genesis=None,
        peer_ids={},
        stored_keys={},
        last_leader=LeaseHolder("", 0),
        blocker=None,
        ignored_restore="",
        module_errors=(),
        changed_artifacts=(),
        next_step="",
        card="",
        evidence={},
        own_backup=None,
        transfer_wait="",
        agent_seed_problems=(),
        volume_problems={},
        rollout_step=None,
    )
    status = world_status(facts, manifest("World", "aurora", {}))

    # All rows have the same pending nodes. Validating them in each row would take ten seconds.
    first, *others = status["revocations"]
    assert all(row["pendingNodes"] == first["pendingNodes"] for row in others)
    rows = [first, *({**row, "pendingNodes": row["pendingNodes"][:1]} for row in others)]
    assert status_errors("World", {**status, "revocations": rows}) == []
    assert status["revokedKeys"] == 1100
    assert [int(row["keyId"], 16) for row in status["revocations"]] == list(range(76, 1100))
    assert status["revocations"][0]["appliedBy"] == 0
    assert len(status["revocations"][0]["pendingNodes"]) == 256
    assert "n599" in [row["node"] for row in status["alerts"]["lastEmitted"]]
    again = world_status(facts, manifest("World", "aurora", {}) | {"status": status})
    assert again == status, "a world that stands still writes nothing"


def test_largest_equivocation_proof_fits_the_schema():
    top = 2**64 - 1
    signed = Proposal("w" * 63, top, top, top, top, top, "f" * 64, top, "v" * 63, "a" * 32, b"s" * 64)
    row = {"hash": "f" * 64, "proof": to_base64(encode(Equivocation(signed, signed)))}
    assert status_errors("Validator", {"evidence": [row]}) == []
    assert status_errors("World", {"evidence": [{**row, "validator": "v"}]}) == []
