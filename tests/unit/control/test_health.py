"""Tests of the health evaluation that the operator and the supervisor share.

A table maps each observed situation to the conditions that it must produce.
"""

import dataclasses
import re
from collections.abc import Collection, Mapping
from typing import Any

import pytest

from agentworld_client.nodes.status import (
    IN_SYNC,
    ActiveModule,
    Epoch,
    Head,
    MemberRevocations,
    NodeStatus,
    Reconciliation,
)
from agentworld_control.conditions import Condition, false, serialize_conditions, true
from agentworld_control.deadlines import check_deadlines
from agentworld_control.health import evaluate_health, merge_findings
from agentworld_control.health_checks import STALLED_MS
from agentworld_control.membership_result import MembershipResult, Refusal
from agentworld_control.observed import ObservedWorld
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.errors import InvalidField, StateMismatch
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.rotation import Done, RefusedChange
from agentworld_core.planning.membership import MembershipPlan
from agentworld_core.planning.revocations import RevocationPlan
from agentworld_core.planning.topology import plan_world, settings_revision
from tests.unit.core.manifests.samples import validator, world
from tests.unit.core.membership.worlds import signer, statement, successor
from tests.unit.core.planning.test_membership import GOVERNANCE, NAMES, directory

pytestmark = pytest.mark.quick


NOW_MS = 1_767_225_600_000
CURRENT = directory()
NEXT = successor(CURRENT, DirectoryChanges(reason="a change"), GOVERNANCE)
KEY = signer("aurora-1").key_id
REVOKED = {"statements": {KEY: statement(KEY, GOVERNANCE)}}
REFUSED = Refusal(error=StateMismatch("is not what follows"), node="aurora-1")
TOO_MANY = RefusedChange("TooManyLeaving", "no quorum is left", ("aurora-1",))
PLAN = MembershipPlan(
    keys_to_create=(), keys_to_activate=(), keys_to_destroy=(), publish=None, rotations={}, members=Done()
)
IDLE = ProgressVerdict(state="Idle", message="idle: no actions wait")
STARTING = ProgressVerdict(state="Starting", message="this node is starting")
EMPTY = {"head": Head(), "sync_state": "lagging"}
STUCK = ProgressVerdict(state="NoWriter", message="no validator holds the leader lease", stalled=True)


def situation(
    *, silent: Collection[str] = (), membership: Mapping[str, Any] = {}, spec: Mapping[str, Any] = {}, **known: Any
) -> ObservedWorld:
    """Return an observed world of four validators, which is healthy except for the given arguments.

    ``silent`` names unresponsive validators. ``said`` overrides fields of the node statuses, by node id.
    """
    healthy = {"sync_state": IN_SYNC, "voting": True, "directory": Epoch(epoch=1), "progress": IDLE}
    said, validators = known.pop("said", {}), known.pop("validators", ())
    topology = plan_world(world(**{"validators": {"replicas": 4}, **spec}), validators, [])
    healthy["access_revision"] = "current"
    healthy["settings_revision"] = settings_revision(topology.world.spec)
    peer_ids = {member.member_id: member.peer_id for member in CURRENT.members}
    answers = {
        name: NodeStatus(**{"node_id": name, "peer_id": peer_ids[name], **healthy, **said.get(name, {})})
        for name in NAMES
    }
    found = {"directory": None if len(silent) == len(NAMES) else CURRENT, "plan": PLAN, **membership}
    return ObservedWorld(
        topology=topology,
        genesis=None,
        statuses={name: status for name, status in answers.items() if name not in silent},
        peer_ids={},
        now_ms=NOW_MS,
        **{"genesis_hash": "ab" * 32, "serves_clients": True, "membership": MembershipResult(**found), **known},
    )


def compared(state: str, *, by_now: str = "1" * 64) -> dict[str, Any]:
    """Return the arguments of a situation in which aurora-0 has found the revocations of aurora-3 in ``state``."""
    found = Reconciliation(compared_ms=1, members=(MemberRevocations(node_id="aurora-3", state=state),))
    return {"comparer": "aurora-0", "said": {"aurora-0": {"reconciliation": found, "revoked_set_hash": by_now}}}


# For each situation: the arguments of ``situation``, and the type and reason of every condition that differs from a
# healthy world's.
SITUATIONS: dict[str, tuple[dict[str, Any], str]] = {
    "all is well": ({}, ""),
    "one is suspended": (
        {"validators": [validator("aurora-3", suspend=True)], "silent": ["aurora-3"]},
        "FaultTolerant NoFaultTolerated",
    ),
    "one is silent": (
        {"silent": ["aurora-1"]},
        "Degraded NodesNotReady Progressing Starting DirectoryConverged NodesPending FaultTolerant NoFaultTolerated",
    ),
    "one is to leave": (
        {"validators": [validator("aurora-3", drain=True)]},
        "Progressing Leaving FaultTolerant NoFaultTolerated",
    ),
    "one has left": ({"validators": [validator("other", drain=True)]}, ""),
    "nobody answers": (
        {"silent": NAMES},
        (
            "Ready QuorumLost QuorumAvailable QuorumLost Progressing Starting"
            " Degraded NodesNotReady Moving NodesUnreachable DirectoryConverged NodesUnreachable"
            " RevocationsConverged NodesUnreachable AlertsDelivered NodesUnreachable FaultTolerant NodesUnreachable"
        ),
    ),
    "one is behind": (
        {"said": {"aurora-1": {"sync_state": "lagging"}}},
        "Degraded NodesNotReady Progressing Starting FaultTolerant NoFaultTolerated",
    ),
    "all blocks are lost": (
        {"reached": 7, "said": dict.fromkeys(NAMES, EMPTY)},
        "Ready BlocksLost QuorumAvailable BlocksLost Degraded BlocksLost Progressing Starting FaultTolerant BlocksLost",
    ),
    "only older blocks are left": (
        {"reached": 7, "said": {name: {**EMPTY, "head": Head(height=5)} for name in NAMES}},
        "Ready BlocksLost QuorumAvailable BlocksLost Degraded BlocksLost Progressing Starting FaultTolerant BlocksLost",
    ),
    "a new world has no block yet": ({"said": {name: {"head": Head()} for name in NAMES}}, ""),
    "there is no genesis": ({"genesis_hash": ""}, "Ready Starting Initialized Starting Progressing Starting"),
    "no block comes": ({"said": {name: {"progress": STUCK} for name in NAMES}}, "Moving NoWriter"),
    "all are starting": ({"said": {name: {"progress": STARTING} for name in NAMES}}, "Moving Starting"),
    "no gateway is ready": ({"serves_clients": False}, "Ready Starting"),
    "manifests are wrong": ({"spec": {"governance": {"keys": ["x"]}}}, "Ready InvalidSpec Degraded InvalidSpec"),
    "a key is lost": ({"lost_keys": {"MembershipKey x": InvalidField("is gone")}}, "Degraded InvalidKey"),
    "a key runs twice": ({"said": {"aurora-1": {"key_problems": ("it runs twice",)}}}, "Degraded InvalidKey"),
    "a key signed two votes": ({"double_votes": [("aurora-1", KEY)]}, "Degraded Equivocation"),
    "that key is replaced": ({"double_votes": [("aurora-1", "0" * 32)]}, ""),
    "too many are to leave": (
        {"membership": {"plan": dataclasses.replace(PLAN, members=TOO_MANY)}},
        "Degraded RemovalRefused",
    ),
    "governance would end": (
        {"membership": {"revocations": RevocationPlan(refused={KEY: "is the last one"})}},
        "Degraded RevocationRefused RevocationsConverged RevocationRefused",
    ),
    "a key is replaced first": (
        {"membership": {"revocations": RevocationPlan(replace_first=(KEY,))}},
        "RevocationsConverged ReplacedFirst",
    ),
    "a revocation is refused": (
        {"membership": {"refused_revocations": ((KEY, REFUSED),)}},
        "Degraded KeyRefused RevocationsConverged KeyRefused",
    ),
    "a revocation is pending": ({"membership": REVOKED}, "RevocationsConverged NodesPending"),
    "a directory is refused": (
        {"membership": {"refused_directory": REFUSED}},
        "Degraded DirectoryRefused DirectoryConverged DirectoryRefused",
    ),
    "a directory is pending": (
        {"membership": {"pending": NEXT}},
        "Progressing DirectoryPending DirectoryConverged DirectoryPending",
    ),
    "a directory is unsigned": (
        {"membership": {"pending": NEXT}, "unsigned": (Draft(document=NEXT, current=CURRENT),)},
        "Degraded SignaturesMissing Progressing SignaturesMissing DirectoryConverged SignaturesMissing",
    ),
    "others know other keys": (compared("diverged"), "RevocationsConverged NodesDiverged"),
    "they agree by now": (compared("diverged", by_now=""), ""),
    "others were silent": (compared("silent"), ""),
    "a sink lacks a Secret": ({"missing_secrets": ("no Secret pager",)}, "AlertsDelivered SinkSecretMissing"),
    "alerts are dead": ({"dead_letters": {"aurora-1": 2}}, "AlertsDelivered DeadLettersGrowing"),
    "alerts wait": ({"dead_letters": {"aurora-1": 0}}, ""),
    "it is paused": ({"spec": {"paused": True}}, "Paused Paused"),
    "it is hibernated": (
        {"spec": {"hibernated": True}, "silent": NAMES},
        (
            "Ready Hibernated QuorumAvailable Hibernated Moving Hibernated DirectoryConverged NodesUnreachable"
            " RevocationsConverged Hibernated AlertsDelivered Hibernated FaultTolerant Hibernated"
        ),
    ),
    "a field does nothing": ({"spec": {"backup": {"recoveryPoint": "5s"}}}, "FieldsEffective NotYetEffective"),
}


def conditions_of(now: ObservedWorld, before: Any = None, **found: Any) -> dict[str, Condition]:
    """Return the conditions of a world by type. The previous conditions are healthy unless ``before`` is given."""
    return {
        item.type: item for item in merge_findings(evaluate_health(now, HEALTHY if before is None else before, **found))
    }


def serialized(conditions: Mapping[str, Condition], *, now_ms: int = NOW_MS) -> dict[str, dict[str, Any]]:
    """Return the conditions by type as they are stored in a status."""
    return {row["type"]: row for row in serialize_conditions(conditions.values(), {}, now_ms=now_ms)}


HEALTHY = serialized(conditions_of(situation(), {}))


@pytest.mark.parametrize("name", SITUATIONS)
def test_each_situation_has_the_expected_reasons_and_a_message(name):
    known, expected = SITUATIONS[name]
    found = conditions_of(situation(**known))
    unusual = {kind: item for kind, item in found.items() if item.reason != "AsExpected"}
    assert {kind: item.reason for kind, item in unusual.items()} == dict(re.findall(r"(\w+) (\w+)", expected))
    assert all(item.message for item in unusual.values())
    # Progressing may keep its healthy status: no change is in progress while the world waits for an administrator.
    assert all(item.status != HEALTHY[kind]["status"] or kind == "Progressing" for kind, item in unusual.items())
    # Unhealthy conditions come first, because `kubectl describe` shows them in this order.
    well = [item.status == HEALTHY[kind]["status"] for kind, item in found.items()]
    assert well == sorted(well)
    assert found["Degraded"].status == "False" or next(iter(found)) == "Degraded"


@pytest.mark.parametrize("silent", [NAMES[:2], NAMES])
def test_quorum_is_reported_lost_only_if_the_world_had_one(silent):
    for before, reason in ((HEALTHY, "QuorumLost"), ({}, "Starting")):
        conditions = conditions_of(situation(silent=silent), before)
        assert [conditions[kind].reason for kind in ("Ready", "QuorumAvailable")] == [reason, reason]


def test_restore_from_the_bucket_is_a_start_unless_the_world_has_run_here():
    restoring = situation(reached=7, said={name: {**EMPTY, "regaining": True} for name in NAMES})
    assert conditions_of(restoring)["Degraded"].reason == "BlocksLost"
    before: Any = {}
    for now in (situation(reached=7, silent=NAMES), restoring, restoring, situation(silent=NAMES[:2])):
        conditions = conditions_of(now, before)
        assert (conditions["QuorumAvailable"].reason, conditions["Degraded"].status) == ("Starting", "False")
        before = serialized(conditions)
    assert "from the bucket" in conditions_of(restoring, {})["Ready"].message
    assert check_deadlines(restoring, evaluate_health(restoring, {}), []).waits == (), "it may take hours"
    failed = situation(reached=7, said=dict.fromkeys(NAMES, EMPTY))
    assert conditions_of(failed, before)["Degraded"].reason == "BlocksLost"


def test_blocks_lost_names_unreachable_nodes_and_is_not_reported_without_a_quorum(text_snapshot):
    empty = {"reached": 7, "said": dict.fromkeys(NAMES, EMPTY)}
    text = conditions_of(situation(silent=["aurora-3"], **empty))["Ready"].message
    assert "aurora-3" in text
    assert text == text_snapshot
    assert conditions_of(situation(silent=NAMES[:2], **empty))["Ready"].reason == "QuorumLost"


def test_continue_at_is_not_suggested_while_an_unreachable_node_may_have_the_blocks(text_snapshot):
    older = {"reached": 7, "said": {name: {"head": Head(height=5), "sync_state": "lagging"} for name in NAMES}}
    assert 'continue-at: "5"' in conditions_of(situation(**older))["Ready"].message
    drained = conditions_of(situation(silent=["aurora-3"], **older))["Ready"].message
    assert "aurora-3" in drained
    assert drained == text_snapshot
    assert "continue-at" not in drained


def test_quorum_lost_lists_unreachable_and_lagging_validators_separately(text_snapshot):
    """A lagging validator is only waiting for the unreachable ones."""
    now = situation(silent=["aurora-0", "aurora-1", "aurora-3"], said={"aurora-2": {"sync_state": "lagging"}})
    text = conditions_of(now)["Ready"].message
    assert "aurora-0, aurora-1, aurora-3;" in text
    assert "aurora-2" in text
    assert text == text_snapshot


def test_revocation_is_reported_as_stalled_if_unconfirmed_for_too_long():
    now = situation(membership=REVOKED)
    waiting = serialized(conditions_of(now), now_ms=NOW_MS - STALLED_MS)
    assert conditions_of(now, waiting)["RevocationsConverged"].reason == "RevocationStalled"


@pytest.mark.slow
def test_degraded_lists_all_faults_with_those_of_the_backend_first():
    now = situation(silent=["aurora-1"], lost_keys={"MembershipKey x": InvalidField("is gone")})
    degraded = conditions_of(now, found=[true("Degraded", "NodeCrashing", "aurora-1 does not stay up")])["Degraded"]
    says = "aurora-1 does not stay up. Also InvalidKey: MembershipKey x: is gone"
    assert (degraded.reason, degraded.message) == ("NodeCrashing", says)


PLAYERS = {"tokens": [{"name": "players", "role": "Player"}]}


@pytest.mark.parametrize(
    ("access", "peers", "hides", "remedy"),
    [
        (None, "Members", ("state", "rows"), None),
        ({"anonymous": "Submit"}, "Anyone", ("rows",), "spec.gateway.access.anonymous"),
        ({"anonymous": "Read"}, "Members", ("state",), "spec.gateway.access.anonymous"),
        ({"tokens": [{"name": "team", "role": "Submit"}]}, "Anyone", ("state",), "spec.network.peers"),
        (PLAYERS, "Members", ("state", "rows"), None),
        (None, "Anyone", ("events",), None),
    ],
)
def test_secrets_that_anyone_can_read_are_a_warning(access, peers, hides, remedy):
    spec = {"network": {"peers": peers}, **({"gateway": {"access": access}} if access else {})}
    reported = {"modules": (ActiveModule(module_id="werewolf", hides=hides),)}
    conditions = merge_findings(evaluate_health(situation(spec=spec, said=dict.fromkeys(NAMES, reported)), {}))
    warnings = [item for item in conditions if item.type == "SecretsExposed"]
    assert [remedy in item.message for item in warnings] == ([True] if remedy else [])
    assert next(item.status for item in conditions if item.type == "Ready") == "True"


def test_secrets_stay_a_warning_while_a_node_has_no_access_policy():
    reported = {"modules": (ActiveModule(module_id="werewolf", hides=("rows",)),)}
    said = {**dict.fromkeys(NAMES, reported), "aurora-2": {**reported, "access_revision": ""}}
    assert "every client of aurora-2 can read" in conditions_of(situation(said=said))["SecretsExposed"].message


def test_a_stall_after_lost_blocks_does_not_claim_that_nothing_is_lost():
    said = {name: {**EMPTY, "progress": STUCK} for name in NAMES}
    assert "No data is lost" in conditions_of(situation(reached=0, said=said))["Moving"].message
    assert "No data is lost" not in conditions_of(situation(reached=7, said=said))["Moving"].message


def test_alerts_count_as_delivered_once_no_dead_letter_is_left():
    before = conditions_of(situation(dead_letters={"aurora-1": 2}))
    assert before["AlertsDelivered"].reason == "DeadLettersGrowing"
    after = conditions_of(situation(dead_letters={"aurora-1": 0}), serialized(before))
    assert after["AlertsDelivered"].reason == "AsExpected"


@pytest.mark.parametrize(
    ("kind", "first", "lasting"),
    [
        ("RevocationsConverged", "NodesPending", "NodesDiverged"),
        ("AlertsDelivered", "SinkSecretMissing", "DeadLettersGrowing"),
    ],
)
def test_a_problem_that_outlasts_its_nodes_is_not_hidden_by_another(kind, first, lasting):
    merged = {item.type: item for item in merge_findings([false(kind, first, "one"), false(kind, lasting, "two")])}
    assert (merged[kind].reason, merged[kind].message) == (first, f"one. Also {lasting}: two")
