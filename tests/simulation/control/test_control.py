"""The operator and the supervisor survive random sequences of edits, and the simulator can tell if they do not."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from tests.chart.crd import FILES, schema
from tests.effort import few_of
from tests.simulation.control.bugs import BUGS, SIMULATOR
from tests.simulation.control.edits import EDITS, Step
from tests.simulation.control.fields import EXCLUDED
from tests.simulation.control.recorded import recorded_steps
from tests.simulation.control.runner import shrink, simulate
from tests.simulation.hash_seeds import outputs_by_hash_seed

SEQUENCES = 30
REACHED = (
    "agent key ready",
    "backup complete",
    "directory pending",
    "edit refused",
    "manifest pruned",
    "module ready",
    "party done",
    "patch not acknowledged",
    "patch stored",
    "pod returned beside a mistake",
    "problem outlasts its nodes",
    "remedy followed",
    "resource generated again",
    "restored",
    "revocation converged",
    "stale reconcile",
    *(f"edit {name}" for name in EDITS),
)


def check_seed(seed: int) -> Counter[str]:
    run = simulate(seed)
    if run.violation is not None:
        command = f"{SIMULATOR.repeat_command(seed)} SHRINK=1"
        pytest.fail("\n".join([run.violation, *run.lines, command]), pytrace=False)
    return run.reached


def check_steps(seed: int, steps: list[Step]) -> None:
    run = simulate(seed, steps=steps)
    assert run.violation is None, "\n".join([run.violation, *run.lines])


def fields_in(node: dict[str, Any], path: str) -> Iterator[str]:
    """Yield the paths of the fields in a schema. The operator passes an affinity on unchanged, so it counts as one."""
    if "properties" not in node or path.endswith("affinity"):
        yield path
        return
    for name, child in node["properties"].items():
        yield from fields_in(child, f"{path}{'' if path.endswith(' ') else '.'}{name}")


def test_every_field_is_drawn_or_excluded_with_a_reason():
    fields = [path for kind in FILES for path in fields_in(schema(kind)["properties"]["spec"], f"{kind} ")]
    drawn = {path for item in EDITS.values() for path in item.paths}
    excluded = {path: [item for item in fields if f"{item}.".startswith(f"{path}.")] for path in EXCLUDED}
    missing = set(fields).difference(drawn, *excluded.values())
    assert not missing, "give these fields a value in tests/simulation/control/fields.py, or exclude them there"
    assert [path for path, covered in excluded.items() if not covered or drawn.intersection(covered)] == []


@pytest.mark.parametrize("seed", range(SEQUENCES))
def test_sequences_of_edits_violate_no_oracle(seed):
    check_seed(seed)


@pytest.mark.long
def test_new_sequences_of_edits_violate_no_oracle(new_seed):
    for seed in range(new_seed, new_seed + SEQUENCES):
        check_seed(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", [3875658659, 369, 404])
def test_a_directory_that_cannot_become_active_yet_is_not_signed_again_and_again(seed):
    check_steps(seed, recorded_steps(seed))


@pytest.mark.long
def test_a_revocation_that_meets_a_hibernation_is_not_reported_as_converged():
    check_steps(2782255709, recorded_steps(2782255709))


def test_the_rotation_of_a_suspended_validator_names_its_remedy():
    check_steps(2619377845, recorded_steps(2619377845))


def test_a_refused_directory_is_not_signed_again_while_a_revoked_validator_leaves_no_quorum():
    steps = [("go-offline", 6332), ("delete", 437), ("revoke", 8763), ("scale", 4431), ("patch-validator", 8894)]
    check_steps(3752786386, steps)


def test_a_world_is_not_done_while_its_nodes_hold_a_directory_that_a_revocation_has_withdrawn():
    check_steps(30218, [("scale", 7352), ("wait-for-directory", 12), ("undo", 0), ("revoke", 994)])


def test_a_refused_patch_of_a_validator_that_was_just_generated_is_reported_as_an_edit():
    check_steps(50091, [("apply-over", 6401), ("undo", 0), ("wait", 1), ("apply-over", 9854)])


@pytest.mark.long
@pytest.mark.timeout(2400)  # up to 100 seeds, on cores that it shares with a cluster
def test_every_edit_and_rare_state_is_reached():
    reached: Counter[str] = Counter()
    for seed in range(100):
        reached += check_seed(seed)
        if all(name in reached for name in REACHED):
            return
    pytest.fail(f"never reached: {[name for name in REACHED if name not in reached]}")


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.slug)
def test_planted_bug_is_detected(bug):
    seeds, last = SIMULATOR.search(bug)
    assert seeds, f"{SIMULATOR.budget} seeds do not find a control plane that {bug.name}; last: {last.violation}"


@pytest.mark.long
def test_a_restore_that_leaves_out_one_member_is_detected():
    (bug,) = [bug for bug in BUGS if "RESTORED" in bug.breaks]
    assert simulate(5, bug, steps=[("restore-from", 1)]).invariant == "RESTORED"


@pytest.mark.long
def test_a_failure_shrinks_to_a_few_steps():
    _, found = SIMULATOR.search(BUGS[0])
    steps, outcome = shrink(found.seed, BUGS[0])
    assert outcome.invariant == "KEYS"
    assert len(steps) <= 6, steps


def test_every_bug_can_be_planted():
    for bug in BUGS:
        with pytest.MonkeyPatch.context() as patch:
            bug.patch(patch)


@pytest.mark.parametrize("seed", few_of((0, 4), some=1))
def test_runs_do_not_depend_on_the_python_hash_seed(seed):
    code = f"from tests.simulation.control.runner import simulate; print(simulate({seed}).digest)"
    assert len(outputs_by_hash_seed(code)) == 1
