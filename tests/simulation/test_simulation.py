"""Consensus under random faults: safety holds throughout, and progress resumes soon after the faults end.

A failure prints its seed. `make simulate SEED=<seed> TRACE=1` reproduces the run.
"""

import pytest

from tests.simulation.hash_seeds import outputs_by_hash_seed
from tests.simulation.presets import (
    changing_leader,
    four_and_a_revoked_twin,
    four_in_a_disaster,
    losing_disks,
    taking_turns_with_a_liar,
    taking_turns_with_misjudgements,
)
from tests.simulation.runner import SIMULATOR, run_seed
from tests.simulation.scenario import FAULTS, LIES, Scenario
from tests.simulation.world import Setup, World, as_drawn

WORLDS_PER_SEED = 4
REACHED = (
    "lost records",
    "synced a block",
    "changed the directory",
    "decided in a later round",
    "locked another block",
    "left a lock for a later quorum",
    "vote under a revoked key",
    "wrong block: execution_mismatch",
    "handed the lease over",
    "a late vote that contradicts",
    "named who voted twice",
    "returned with an empty disk",
    "returned with a stale disk",
    "vote recovery standby",
    "vote recovery replaying",
    *(f"fault {kind}" for kind in FAULTS),
    *(f"lie {kind}" for kind in LIES),
)


def check_seeds(first: int, count: int) -> None:
    for seed in range(first, first + count):
        run = run_seed(seed)
        if run.violation is not None:
            trace = "\n".join(run.world.kernel.history.lines())
            pytest.fail(
                f"seed {seed}: {run.violation}\n{trace}\nagain: {SIMULATOR.repeat_command(seed)}", pytrace=False
            )


def test_consensus_is_safe_under_faults_and_recovers_afterwards(sim_seed):
    check_seeds(sim_seed * WORLDS_PER_SEED, WORLDS_PER_SEED)


@pytest.mark.long
def test_new_worlds_violate_no_oracle(new_seed):
    check_seeds(new_seed, 200)


@pytest.mark.parametrize("validators", [2, 3, 4, 7])
def test_validators_that_lose_their_disks_never_sign_twice(validators, sim_seed):
    run = run_seed(sim_seed, Setup(adjust=losing_disks(validators)))
    assert run.violation is None, "\n".join([str(run.violation), *run.world.kernel.history.lines()])


def test_rounds_that_are_given_up_wrongly_cost_only_time(sim_seed):
    run = run_seed(sim_seed, Setup(adjust=taking_turns_with_misjudgements))
    assert run.violation is None, "\n".join([str(run.violation), *run.world.kernel.history.lines()])


def test_runs_do_not_depend_on_the_python_hash_seed():
    """Set order and object ids differ between processes, and must not affect a run."""
    code = (
        "from tests.simulation.shortcuts import install; install(setattr)\n"
        "from tests.simulation.world import World\n"
        "for seed in (3, 8, 21):\n"
        "    world = World(seed); world.run(); print(world.kernel.digest)\n"
    )
    digests = outputs_by_hash_seed(code)
    assert len(digests) == 1
    assert len(digests.pop().split()) == 3


def let_validators_change(scenario: Scenario) -> Scenario:
    stormy = four_in_a_disaster(scenario)
    return stormy.with_(faults={**stormy.faults, "membership": 2.0})


KINDS = (
    as_drawn,
    changing_leader,
    four_and_a_revoked_twin,
    let_validators_change,
    taking_turns_with_a_liar,
    taking_turns_with_misjudgements,
    losing_disks(3),
    losing_disks(4),
)


def test_every_fault_lie_and_rare_state_is_reached():
    """The oracles prove nothing about states that the simulator never reaches."""
    missing = set(REACHED)
    for seed in range(150):
        for adjust in KINDS:
            world = World(seed, Setup(adjust=adjust))
            disabled = {f"fault {kind}" for kind in FAULTS if kind not in world.scenario.faults}
            disabled |= {f"lie {kind}" for kind in LIES if kind not in world.scenario.lies}
            if missing - disabled:
                world.run()
                missing -= set(world.kernel.reached)
        if not missing:
            return
    pytest.fail(f"never reached: {sorted(missing)}")
