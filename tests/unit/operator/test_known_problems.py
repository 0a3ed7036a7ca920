"""Known problems of a World and its Validators. tests/simulation/control has those that both control planes share."""

import pytest

from agentworld_cli.kubectl.status import build_world_state
from agentworld_cli.world_view import _print_backup
from tests.unit.operator.buckets import BACKUP, NEW, SECRETS, put_secret
from tests.unit.operator.harness import START_MS, Harness, running
from tests.unit.operator.test_world import voted_twice

pytestmark = pytest.mark.quick


def degraded(harness: Harness) -> str:
    return f"{harness.condition('World', 'aurora', 'Degraded')[1]}: {harness.message('World', 'aurora', 'Degraded')}"


@pytest.mark.slow
async def test_equivocation_stays_until_the_key_is_no_longer_trusted():
    harness = await running(4)
    proof = voted_twice(harness, "aurora-2")
    harness.nodes.proofs = [proof]
    await harness.settle()
    harness.nodes.proofs = []
    for hibernated in (True, False):
        await harness.edit(hibernated=hibernated)
        assert degraded(harness).startswith("Equivocation: aurora-2 has signed")
    harness.apply("MembershipKey", "aurora-2", revoked=[{"keyId": proof.first.key_id, "reason": "Compromised"}])
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


@pytest.mark.slow
async def test_current_fault_comes_before_a_last_known_state_and_causes_no_further_write():
    harness = await running(2, backup=BACKUP, storage={"objectStore": NEW})
    put_secret(harness, "s3", SECRETS["s3"])
    harness.nodes.bucket_problem = "access denied"
    await harness.settle()
    harness.nodes.unreachable = [f"aurora-{number}" for number in range(2)]
    await harness.settle()
    assert degraded(harness).startswith("NodesNotReady")
    assert "NotBackedUp: access denied. This is the last known state" in degraded(harness)
    before = len(harness.kube.writes)
    harness.restart()
    await harness.once()
    assert harness.kube.writes[before:] == []
    await harness.edit(storage={"objectStore": None}, backup=None)
    assert "NotBackedUp" not in degraded(harness)


async def test_plugin_does_not_vouch_for_a_bucket_without_keys(capsys):
    harness = await running(1, storage={"objectStore": NEW})
    put_secret(harness, "s3", SECRETS["s3"])
    harness.nodes.bucket_ms, harness.nodes.bucket_height = START_MS, 1
    await harness.settle()
    state = build_world_state(harness.kube.read("World", "aurora"), [], [])
    _print_backup(state)
    assert capsys.readouterr().out.strip() == "backup the bucket has no keys, so it cannot restore the world"
    assert any("spec.backup.recipients" in problem for problem in state.problems)
