"""A bad edit is refused, and the World keeps running from its last valid manifests."""

import json

import pytest

from agentworld_cli.kubectl.status import build_world_state
from agentworld_cli.world_view import world_table
from agentworld_control.proposals.status import Blocked
from agentworld_operator.plan.access import read_policy
from agentworld_operator.plan.last_valid import MANIFESTS_ENTRY
from agentworld_operator.plan.urgent_edits import find_urgent_edits
from agentworld_operator.reconcile.governed import parse_running_world
from agentworld_operator.reconcile.last_valid import read_active_world
from agentworld_operator.reconcile.report import report_failure
from tests.unit.operator.harness import Harness, running

pytestmark = pytest.mark.quick


WORLD, RECORD = ("World", "aurora"), "aurora.manifests"
TYPO = {"backup": {"recipients": ["age1pl6z54s6m67jfs8ht3nkl6r40ca2qc3l8g8hftmvp5aesr48kpks455zxq"]}}
_VARIABLE = {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "nowhere", "key": "entry"}}}
_MISSING_IDENTITY = {"secretRef": {"name": "nowhere", "key": "entry"}}
MISSING_INPUT = {"validators": {"template": {"env": [_VARIABLE]}}}


async def assert_pod_returns(harness: Harness) -> None:
    harness.kube.remove("Pod", "aurora-0")
    await harness.once()
    assert harness.world["validators"]["summary"] == "0/1"
    await harness.passes(4)
    assert "nowhere" not in json.dumps(harness.kube.read("Pod", "aurora-0"))
    assert harness.world["validators"]["summary"] == "1/1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "spec", "named"),
    [
        (WORLD, TYPO, "spec.backup.recipients"),
        (WORLD, {"governance": {"keys": ["secuirty"]}}, "secuirty"),
        (WORLD, {"validators": {"replicas": 0}}, "stays active for spec.validators.replicas (1)"),
        (WORLD, MISSING_INPUT, "Secret nowhere"),
        (("Validator", "aurora-0"), {"weight": 0}, "spec.weight"),
        (("Validator", "aurora-0"), {"identity": _MISSING_IDENTITY}, "spec.identity.secretRef"),
        (("Validator", "twin"), {"world": "aurora", "validatorId": "aurora-0"}, "runs without it"),
        (("MembershipKey", "aurora-0"), {"generation": 0}, "spec.generation"),
    ],
)
async def test_lost_pod_returns_beside_a_bad_edit_and_after_a_restart(key, spec, named):
    harness = await running(1)
    harness.apply(*key, **spec)
    await harness.once()
    harness.restart()
    await assert_pod_returns(harness)
    assert named in harness.message(*WORLD, "Degraded")
    assert harness.message(*WORLD, "Degraded").count(" is refused") == 1
    await harness.passes(3)
    assert harness.condition(*key, "Stalled")[0] == harness.condition(*WORLD, "Stalled")[0] == "True"


async def test_correction_applies_the_edits_that_were_held():
    harness = await running(1)
    await harness.edit(observers={"replicas": 1}, **TYPO)
    assert "aurora-observer" not in harness.kube.names("Deployment")
    assert "spec.observers.replicas" in harness.message(*WORLD, "FieldsEffective")
    await harness.edit(backup=None)
    assert "aurora-observer" in harness.kube.names("Deployment")
    assert (harness.world["phase"], len(harness.events("InvalidSpec"))) == ("Ready", 1)


async def test_template_is_applied_once_its_secret_exists():
    harness = await running(1)
    await harness.edit(**MISSING_INPUT)
    assert harness.condition(*WORLD, "Degraded") == ("True", "ReferenceUnusable")
    harness.put("Secret", "nowhere", stringData={"entry": "x"})
    assert await harness.needs_reconcile()
    await harness.settle()
    assert "nowhere" in json.dumps(harness.kube.read("Pod", "aurora-0"))


@pytest.mark.slow
@pytest.mark.parametrize("mistake", [TYPO, {"validators": {"replicas": 0}}])
async def test_world_hibernates_and_wakes_beside_a_bad_edit(mistake):
    harness = await running(1)
    await harness.edit(hibernated=True, **mistake)
    assert (harness.world["phase"], harness.kube.names("Pod")) == ("Hibernated", [])
    await harness.edit(hibernated=None)
    assert (harness.world["phase"], harness.world["validators"]["summary"]) == ("Invalid", "1/1")


async def test_key_is_revoked_although_its_manifest_and_the_world_are_invalid():
    harness, key = await running(4), ("MembershipKey", "aurora-1")
    key_id = harness.status(*key)["activeKeyId"]
    harness.apply(*WORLD, **TYPO)
    harness.apply(*key, rotation={"interval": "1h", "overlap": "1h"}, revoked=[{"keyId": key_id}])
    await harness.settle()
    assert all(key_id in node.revoked for node in harness.nodes.nodes.values())


async def test_token_is_revoked_although_another_token_is_invalid():
    tokens = [{"name": name, "role": "Submit"} for name in ("leaked", "team")]
    harness = await running(1, gateway={"access": {"tokens": tokens}})
    await harness.edit(gateway={"access": {"tokens": [{"name": "team", "role": "Sumbit"}]}})
    policy = read_policy("aurora", {name: harness.kube.read("Secret", name) for name in harness.kube.names("Secret")})
    assert policy is not None
    assert policy.clients is not None
    assert [token.name for token in policy.clients.tokens] == ["team"]
    assert harness.condition(*WORLD, "AccessApplied") == ("False", "InvalidSpec")


def test_refused_manifest_does_not_open_a_world():
    refused = {"gateway": {"access": {"anonymous": "Submit"}}, "network": {"peers": "Anyone"}}
    assert all(edit({}) == {} for edit in find_urgent_edits("World", {}, refused=refused))


async def test_keys_rotate_on_schedule_beside_a_bad_edit():
    harness = await running(1)
    harness.apply("MembershipKey", "aurora-0", rotation={"interval": "48h"})
    await harness.settle()
    harness.apply(*WORLD, **TYPO)
    harness.now_ms += 49 * 3_600_000
    await harness.settle()
    assert harness.status("MembershipKey", "aurora-0")["activeGeneration"] == 2


async def test_invalid_world_still_serves_its_modules_and_its_deletion_keeps_its_keys_but_not_its_record():
    harness = await running(1)
    harness.apply(*WORLD, **TYPO)
    await harness.once()
    world = parse_running_world(await read_active_world(harness.context, "default", "aurora"), "aurora")
    assert not isinstance(world, Blocked)
    assert harness.outcome.ledger is not None
    harness.kube.remove(*WORLD)
    await harness.settle()
    assert {RECORD, "aurora-0-g1"} & {*harness.kube.names("Secret")} == {"aurora-0-g1"}


async def test_deleted_governance_key_stays_active_while_the_world_lists_it():
    harness = await running(1)
    harness.apply("MembershipKey", "second", world="aurora", purpose="Governance")
    await harness.edit(governance={"keys": ["second"]})
    harness.kube.remove("MembershipKey", "second")
    await assert_pod_returns(harness)
    assert "MembershipKey second was deleted" in harness.message(*WORLD, "Degraded")
    assert "second-g1" in harness.kube.names("Secret")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["deleted", "damaged", "forbidden"])
async def test_fault_of_the_record_stops_no_repair(fault):
    harness = await running(1)
    harness.lose_last_valid()
    harness.kube.forbidden = [f"apply Secret {RECORD}"] if fault == "forbidden" else []
    await harness.once()
    assert (RECORD in harness.kube.names("Secret")) == (fault != "forbidden")
    harness.apply(*WORLD, **TYPO)
    if fault == "deleted":
        harness.kube.remove("Secret", RECORD)
    if fault == "damaged":
        harness.kube.merge("Secret", RECORD, {"data": {MANIFESTS_ENTRY: "eA=="}})
    await assert_pod_returns(harness)
    if fault != "forbidden":
        harness.restart()
        await assert_pod_returns(harness)


async def test_outdated_record_does_not_remove_a_validator():
    harness = await running(4)
    harness.kube.forbidden = [f"apply Secret {RECORD}"]
    harness.apply("Validator", "extra", world="aurora")
    await harness.settle(despite_refusals=True)
    harness.apply("Validator", "extra", weight=0)
    harness.restart()
    await harness.settle(despite_refusals=True)
    assert "extra" in harness.members


async def test_name_conflict_of_a_new_service_stops_no_repair():
    harness = await running(1)
    harness.put("Service", "aurora-observer", spec={"ports": []})
    harness.apply(*WORLD, observers={"replicas": 1})
    await assert_pod_returns(harness)
    assert harness.condition(*WORLD, "Degraded") == ("True", "ForeignObject")


@pytest.mark.parametrize("cause", ["invalid", "failed"])
async def test_world_that_is_not_polled_shows_no_count_and_no_leader(cause):
    harness = await running(1)
    leader_events = harness.events("LeaderChanged")
    if cause == "invalid":
        harness.lose_last_valid()
        await harness.edit(**TYPO)
        assert harness.condition(*WORLD, "FieldsEffective") == ("False", "InvalidSpec")
    else:
        await report_failure(harness.context, "default", "aurora", "a bug")
    assert harness.world["validators"]["summary"] == "?/1"
    assert not {"ready", "inSync", "holder"} & {*harness.world["validators"], *harness.world["sequencer"]}
    assert "deadLetters" not in harness.world
    await harness.edit(backup=None)
    assert (harness.world["validators"]["summary"], harness.events("LeaderChanged")) == ("1/1", leader_events)
    assert harness.condition(*WORLD, "FieldsEffective")[0] == "True"
    assert len(harness.events("InvalidSpec")) == (1 if cause == "invalid" else 0)


@pytest.mark.parametrize("operator_warning", ["", "no operator is running"])
async def test_plugin_shows_no_count_and_no_lag_of_a_world_that_is_not_polled(operator_warning):
    harness = await running(1)
    await report_failure(harness.context, "default", "aurora", "a bug")
    members, pods = ([harness.kube.read(kind, "aurora-0")] for kind in ("Validator", "Pod"))
    state = build_world_state(harness.kube.read(*WORLD), members, pods, operator_warning=operator_warning)
    title, _, row = world_table(state).plain.splitlines()[:3]
    assert "validators ?/1" in title
    assert row.split()[:5] == ["aurora-0", "validator", "Unknown", "0", "-"]


async def test_missing_secret_of_a_key_stops_no_repair_and_names_the_key_once():
    harness = await running(1)
    harness.apply("MembershipKey", "aurora-0", secretRef={"name": "nowhere"}, generation=2)
    await assert_pod_returns(harness)
    assert harness.message(*WORLD, "Degraded").startswith("MembershipKey aurora-0 spec.secretRef: refers to a Secret")


async def test_contradictory_world_without_a_record_is_not_shown_as_hibernated():
    harness = await running(1)
    harness.lose_last_valid()
    await harness.edit(validators={"replicas": 0}, hibernated=True)
    assert harness.world["phase"] == "Invalid"


async def test_a_key_that_a_refused_edit_lists_is_not_advised_to_be_deleted():
    harness = await running(1)
    harness.apply("MembershipKey", "ops", world="aurora", purpose="Governance")
    harness.apply(*WORLD, governance={"keys": ["ops"]}, **TYPO)
    await harness.passes(2)
    assert harness.condition("MembershipKey", "ops", "Ready") == ("False", "NotInUse")
    assert harness.message("MembershipKey", "ops", "Ready").endswith("the refused edit that the World reports")
