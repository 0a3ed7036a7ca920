"""Whole nodes under random faults: safety holds, the nodes converge afterwards, and nothing acknowledged is lost."""

import dataclasses
from collections import Counter

import pytest

from tests.effort import few_of
from tests.simulation.hash_seeds import outputs_by_hash_seed
from tests.simulation.nodes.bugs import BUGS, PIPELINE_BUGS, SIMULATOR
from tests.simulation.nodes.pipeline_world import PipelineWorld
from tests.simulation.nodes.runner import run_seed

REACHED = (
    "actions deferred",
    "agent banned",
    "agent replaced its key",
    "answer late",
    "answer withheld",
    "block previews",
    "changed the directory",
    "committed despite a faulty sandbox",
    "coordinator refused",
    "dead letters replayed",
    "earlier key assigned",
    "evidence",
    "handed over",
    "home killed",
    "lie on the DHT",
    "module upgraded",
    "new key assigned",
    "parties admit one",
    "parties co-sign a revocation",
    "parties co-sign a rotation",
    "parties remove one",
    "player throttled",
    "proposal without its batch",
    "revoked",
    "rubbish",
    "spoiled blocks",
    "two directories for an epoch",
    "unsynced writes lost",
    "window",
    *(f"fault {kind}" for kind in PipelineWorld.faults),
)


def check_seed(seed: int) -> None:
    run = run_seed(seed)
    if run.violation is not None:
        pytest.fail("\n".join([str(run.violation), *run.lines, SIMULATOR.repeat_command(seed)]), pytrace=False)


@pytest.mark.quick
def test_nodes_are_safe_under_faults_and_recover_afterwards(sim_seed):
    check_seed(sim_seed)


@pytest.mark.long
def test_new_worlds_of_nodes_violate_no_oracle(new_seed):
    for seed in range(new_seed, new_seed + 12):
        check_seed(seed)


@pytest.mark.long
def test_seven_validators_tolerate_two_byzantine_ones():
    wishes = {"revoke": 1.0, "rotate": 1.0}
    missing = {"evidence", "false checkpoint", "false evidence", "false set", "revoked"}
    for seed in range(2, 12):
        run = run_seed(seed, lambda drawn: dataclasses.replace(drawn, liars=2, false_sets=True, wishes=wishes))
        assert run.violation is None, "\n".join([str(run.violation), *run.lines])
        missing -= run.reached.keys()
        if not missing:
            return
    pytest.fail(f"never reached: {sorted(missing)}")


@pytest.mark.long
def test_a_gateway_finds_a_receipt_whose_block_is_backfilled_during_the_lookup():
    run = run_seed(0, PIPELINE_BUGS[0].where)
    assert run.violation is None, "\n".join([str(run.violation), *run.lines])


@pytest.mark.long
def test_every_fault_and_rare_state_is_reached():
    reached: Counter[str] = Counter()
    for seed in range(1000, 1100):
        reached += run_seed(seed).reached
        if all(name in reached for name in REACHED):
            return
    pytest.fail(f"never reached: {[name for name in REACHED if name not in reached]}")


@pytest.mark.parametrize("seed", few_of((5, 3, 8), some=1))
def test_runs_do_not_depend_on_the_python_hash_seed(seed):
    code = f"from tests.simulation.nodes.runner import run_seed; print(run_seed({seed}).digest)"
    digests = outputs_by_hash_seed(code)
    assert len(digests) == 1
    assert len(digests.pop().split()) == 1


@pytest.mark.parametrize("bug", few_of(BUGS, 1, 1), ids=lambda bug: bug.slug)
def test_planted_bug_is_detected(bug):
    seeds, last = SIMULATOR.search(bug)
    assert seeds, f"{SIMULATOR.budget} seeds do not find a node that {bug.name}; last: {last.violation}"
