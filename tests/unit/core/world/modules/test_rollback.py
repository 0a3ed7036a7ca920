"""A proposal can roll a module back to its previous version, together with its state."""

from typing import Any

import pytest

from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ModuleStateRecord,
    PreviousRecord,
    read_manifest,
)
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, GovernedWorld, kinds, payload_of

ROLLBACK: dict[str, Any] = {"rollback": [{"module_id": "tally", "reason": "it counts wrong"}]}


def counter(word: str) -> Any:
    """Return a reducer that appends a word to its state for each move."""
    return lambda given: {"new_state": given["state"] + word.encode()}


def a_world() -> GovernedWorld:
    """Return a world whose module tally has handled one move as version 1.0.0 and two moves as version 2."""
    world = GovernedWorld()
    world.enter("ada")
    install(world, "1.0.0", "a")
    world.move("ada")
    install(world, "2", "b")
    world.move("ada")
    world.move("ada")
    assert version_and_state(world) == ("2", b"abb")
    return world


def install(world: GovernedWorld, version: str, word: str) -> None:
    world.install("tally", counter(word), kind="reducer", version=version)


def version_and_state(world: GovernedWorld) -> tuple[str, bytes]:
    """Return the active version and the state of the module tally."""
    active = ActiveRecord.read(world.tree, "tally")
    state = ModuleStateRecord.read(world.tree, "tally")
    return "" if active is None else active.version, b"" if state is None else state.state


def active_count(world: GovernedWorld) -> int:
    return read_manifest(world.tree).active


def test_a_rollback_restores_version_and_state_and_a_second_rollback_undoes_it():
    world = a_world()
    number = world.propose(ROLLBACK)
    since = PreviousRecord.read(world.tree, "tally")
    assert (since.version, since.state) == ("1.0.0", b"a")
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).ok
    says = f"rolls tally back from 2 to 1.0.0, with its state of before height {since.tick}"
    assert world.report(number)["changes"] == [says]
    assert version_and_state(world) == ("2", b"abb")
    assert world.do(APPROVER, "proposal.approve", {"proposal": number}).ok
    result = world.step(world.signed(AUTHOR, "proposal.apply", {"proposal": number}))
    assert kinds(result) == ["proposal.applied", "module.rolled_back", "manifest.updated"]
    assert payload_of(result, "module.rolled_back") == {
        "module_id": "tally",
        "from_version": "2",
        "to_version": "1.0.0",
        "since_tick": since.tick,
        "reason": "it counts wrong",
    }
    assert version_and_state(world) == ("1.0.0", b"a")
    world.move("ada")
    assert version_and_state(world) == ("1.0.0", b"aa")
    world.decide(ROLLBACK)
    assert version_and_state(world) == ("2", b"abb")
    assert active_count(world) == 1
    assert replay_events(world.first, world.events) == world.tree


def test_the_rest_of_the_block_after_a_rollback_still_runs_the_replaced_version():
    world = a_world()
    number = world.approved(ROLLBACK)
    apply, move = world.signed(AUTHOR, "proposal.apply", {"proposal": number}), {"to": [1, 0]}
    world.step(apply, world.signed("ada", "agent.move", move))
    assert version_and_state(world) == ("1.0.0", b"ab")
    assert replay_events(world.first, world.events) == world.tree


def test_rolling_back_a_new_module_deactivates_it_and_removes_its_state():
    world = GovernedWorld()
    world.enter("ada")
    install(world, "1.0.0", "a")
    world.move("ada")
    world.decide(ROLLBACK)
    assert version_and_state(world) == ("", b"")
    assert active_count(world) == 0
    assert world.tree.get(ModuleStateRecord.key("tally")) is None
    world.decide(ROLLBACK)
    assert (version_and_state(world), active_count(world)) == (("1.0.0", b"a"), 1)
    assert replay_events(world.first, world.events) == world.tree


def test_rolling_back_a_deactivation_reactivates_the_module_with_its_state():
    world = a_world()
    world.decide({"deactivate": [{"module_id": "tally", "reason": "pause"}]})
    assert (version_and_state(world), active_count(world)) == (("", b"abb"), 0)
    world.decide(ROLLBACK)
    assert (version_and_state(world), active_count(world)) == (("2", b"abb"), 1)


def test_activating_the_active_version_again_keeps_the_rollback_point():
    world = a_world()
    world.decide({"activate": [{"module_id": "tally", "version": "2"}]})
    world.decide(ROLLBACK)
    assert version_and_state(world) == ("1.0.0", b"a")


def test_a_rollback_does_not_affect_other_modules():
    world = a_world()
    world.install("other", counter("o"), kind="reducer")
    world.move("ada")
    before = [(key, value) for key, value in world.tree.items() if b"other" in key]
    world.decide(ROLLBACK)
    assert [(key, value) for key, value in world.tree.items() if b"other" in key] == before


@pytest.mark.parametrize(
    "changes",
    [
        {"rollback": [{"module_id": "nobody", "reason": ""}]},
        {**ROLLBACK, "activate": [{"module_id": "tally", "version": "1.0.0"}]},
        {**ROLLBACK, "deactivate": [{"module_id": "tally", "reason": ""}]},
    ],
)
def test_the_dry_run_fails_for_an_unknown_module_or_a_conflicting_change(changes):
    world = a_world()
    number = world.propose(changes)
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).code == "shadow_failed"
    assert world.report(number)["errors"][0]["code"] == "VERSION_CONFLICT"
    assert world.report(number)["errors"][0]["path"].startswith("changes.rollback.")


@pytest.mark.parametrize(
    "wrong",
    [
        {"rollback": [{"module_id": "tally"}]},
        {"rollback": [{"module_id": "Tally", "reason": ""}]},
        {"rollback": [{"module_id": "tally", "reason": "", "version": "1.0.0"}]},
        {"rollback": ROLLBACK["rollback"] * 2},
        {"rollback": "tally"},
    ],
)
def test_a_malformed_rollback_is_refused_when_the_proposal_is_created(wrong):
    world = a_world()
    refused = world.do(AUTHOR, "proposal.create", {"base": read_manifest(world.tree).hash, "changes": wrong})
    assert refused.code == "invalid_field"
    assert "changes.rollback" in refused.message


def test_a_rollback_proposed_before_another_upgrade_is_stale():
    world = a_world()
    number = world.propose(ROLLBACK)
    install(world, "3", "c")
    assert world.do(AUTHOR, "proposal.shadow", {"proposal": number}).code == "stale_base"
