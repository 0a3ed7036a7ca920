"""A backup survives random sequences of stops, copies and restores."""

from collections import Counter

import pytest

from tests.effort import few_of
from tests.simulation.hash_seeds import outputs_by_hash_seed
from tests.simulation.nodes.backups.bugs import BUGS, SIMULATOR
from tests.simulation.nodes.backups.runner import simulate
from tests.simulation.nodes.backups.steps import STEPS
from tests.simulation.nodes.backups.stores import LENIENT, Store

LIVES = 12
REACHED = (
    "advice about the space",
    "backfill in the bucket",
    "backup taken back",
    "backup taken over",
    "copies separated",
    "objection to a copy",
    "objection to a return",
    "pruning in the bucket",
    "stop with a takeover",
    "throttled request",
    "verification in the bucket",
    *(f"step {name}" for name in STEPS),
)


def check_seed(seed: int, store: Store | None = None) -> Counter[str]:
    run = simulate(seed, store=store)
    if run.violation is not None:
        pytest.fail("\n".join([run.violation, *run.lines, SIMULATOR.repeat_command(seed)]), pytrace=False)
    return run.reached


@pytest.mark.parametrize("seed", range(LIVES))
def test_lives_violate_no_oracle(seed):
    check_seed(seed)


@pytest.mark.long
def test_new_lives_violate_no_oracle(new_seed):
    for seed in range(new_seed, new_seed + LIVES):
        check_seed(seed)


def test_an_outage_at_the_start_does_not_make_a_pruning_copy_fetch_its_history():
    check_seed(3752786358, LENIENT)


def test_concurrent_reads_of_a_backfill_list_their_page_once():
    check_seed(910088, LENIENT)


@pytest.mark.parametrize(("seed", "rival"), [(20280228, "objection"), (20290113, "owner")])
def test_a_takeover_that_crosses_another_record_gains_no_backup(seed, rival):
    assert f"takeover that crosses an {rival}" in check_seed(seed)


@pytest.mark.long
def test_every_step_and_rare_state_is_reached():
    reached: Counter[str] = Counter()
    for seed in range(100):
        reached += check_seed(seed)
        if all(name in reached for name in REACHED):
            return
    pytest.fail(f"never reached: {[name for name in REACHED if name not in reached]}")


@pytest.mark.parametrize("bug", few_of(BUGS, 1, 1), ids=lambda bug: bug.slug)
def test_planted_bug_is_detected(bug):
    seeds, last = SIMULATOR.search(bug)
    assert seeds, f"{SIMULATOR.budget} seeds do not find a node that {bug.name}; last: {last.violation}"


@pytest.mark.long
def test_runs_do_not_depend_on_the_python_hash_seed():
    code = "from tests.simulation.nodes.backups.runner import simulate; print(simulate(1).digest)"
    assert len(outputs_by_hash_seed(code)) == 1
