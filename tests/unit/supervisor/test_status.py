"""The status of a running local world: serialization, descriptions of changes, and the terminal output."""

import dataclasses
import io
import json

import pytest
from rich.console import Console

from agentworld_cli.world_view import PlainView, headline, key_rows, world_table
from agentworld_client.nodes.status import StorageSummary
from agentworld_supervisor.status import (
    MembershipKeyState,
    NodeState,
    RevocationState,
    WorldState,
    describe_changes,
)

pytestmark = pytest.mark.quick


NODE = NodeState(name="aurora-0", node_id="aurora-0", kind="validator", phase="Voting", pid=1, height=7, epoch=1)
KEY = MembershipKeyState(
    name="aurora-0",
    purpose="Validator",
    validator="aurora-0",
    active_key_id="a" * 32,
    generations=({"key_id": "a" * 32, "generation": 1, "state": "Active"},),
)
STATE = WorldState(
    world="aurora",
    world_id="aurora",
    genesis_hash="ab" * 32,
    gateway="http://127.0.0.1:8080",
    data="/data",
    phase="Running",
    height=7,
    state_root="cd" * 32,
    writer="aurora-0",
    term=1,
    epoch=1,
    voting=1,
    members=1,
    nodes=(NODE,),
    keys=(KEY,),
    revocations=(RevocationState(key_id="b" * 32, reason="lost", applied_by=1, pending_nodes=()),),
    storage=StorageSummary(wanted=1, missing=3, pending_nodes=("aurora-0",)),
)


def after(**changes: object) -> list[str]:
    return describe_changes(STATE, dataclasses.replace(STATE, **changes))  # type: ignore[arg-type]


def test_the_state_round_trips_through_json():
    assert WorldState.from_dict(json.loads(json.dumps(dataclasses.asdict(STATE)))) == STATE


def test_a_change_of_height_alone_is_not_described():
    assert after(height=8, state_root="00" * 32, nodes=(dataclasses.replace(NODE, height=8),)) == []


def test_each_significant_change_is_described_in_one_line(text_snapshot):
    assert after(nodes=(dataclasses.replace(NODE, phase="Failed", message="exit code 3"),)) == [
        "validator aurora-0: failed (exit code 3)"
    ]
    assert after(nodes=()) == ["validator aurora-0 has left"]
    for (line,), names in (
        (after(nodes=(dataclasses.replace(NODE, restarts=1),)), ["validator aurora-0"]),
        (after(writer="aurora-1", term=2), ["aurora-1", "term 2"]),
        (after(epoch=2), ["epoch 2"]),
        (after(keys=(dataclasses.replace(KEY, active_key_id="c" * 32),)), ["aurora-0", "c" * 32]),
    ):
        assert all(name in line for name in names)
        assert line == text_snapshot
    assert after(keys=(dataclasses.replace(KEY, active_key_id=""),)) == []
    assert after(problems=("disk full",)) == ["problem: disk full"]
    assert after(notes=("waiting",)) == ["waiting"]
    assert after(phase="NoQuorum") == ["world aurora: no quorum"]
    assert after(progress="idle: no actions wait") == []
    stuck = dataclasses.replace(STATE, stalled=True, progress="no validator holds the writer lease")
    (resumed,) = describe_changes(stuck, STATE)
    (solved,) = describe_changes(dataclasses.replace(STATE, problems=("disk full",)), STATE)
    assert "disk full" in solved
    assert [resumed, solved] == text_snapshot


def test_a_revocation_is_described_with_the_nodes_that_have_not_confirmed_it():
    pending = RevocationState(key_id="d" * 32, reason="lost", applied_by=1, pending_nodes=("aurora-1",))
    assert after(revocations=(*STATE.revocations, pending)) == [
        f"key {'d' * 32} is revoked, not yet confirmed by aurora-1"
    ]
    confirmed = dataclasses.replace(pending, applied_by=2, pending_nodes=())
    assert describe_changes(
        dataclasses.replace(STATE, revocations=(pending,)), dataclasses.replace(STATE, revocations=(confirmed,))
    ) == [f"key {'d' * 32} is revoked, confirmed by all 2 nodes"]
    fewer = dataclasses.replace(STATE.revocations[0], applied_by=0)
    assert after(revocations=(fewer,)) == [], "who has left need not confirm"


def test_the_plain_view_prints_one_line_per_change(text_snapshot):
    lines: list[str] = []
    view = PlainView(lines.append)
    view.show(STATE)
    view.show(dataclasses.replace(STATE, height=8))
    view.show(dataclasses.replace(STATE, height=8, epoch=2))

    assert len(lines) == 2
    assert all(part in lines[0] for part in ("height 7", "aurora-0 (term 1)", "1/1", "epoch 1", "cd" * 32))
    assert "epoch 2" in lines[1]
    assert [line.split(" ", 2)[2] for line in lines] == text_snapshot


def test_the_plain_view_prints_the_problems_of_the_first_state():
    lines: list[str] = []
    failed = dataclasses.replace(NODE, phase="Failed", message="no room")
    view = PlainView(lines.append)
    view.show(dataclasses.replace(STATE, phase="Starting", nodes=(failed,), problems=("disk full",)))

    assert [line.split(" ", 2)[2] for line in lines] == [
        "validator aurora-0: failed (no room)",
        "problem: disk full",
    ]


@pytest.mark.parametrize(
    ("stuck", "tolerates", "blocked"), [(["v", "v"], 1, True), (["v"], 1, False), (["g"], 1, True), ([], 0, False)]
)
def test_a_world_cannot_run_when_too_many_nodes_are_stuck(stuck, tolerates, blocked):
    kinds = {"v": "validator", "g": "gateway"}
    nodes = tuple(dataclasses.replace(NODE, kind=kinds[kind], stuck=True, message="is damaged") for kind in stuck)

    obstacle = dataclasses.replace(STATE, nodes=(NODE, *nodes), tolerates=tolerates).blocker
    assert ("is damaged" in obstacle) is blocked


@pytest.mark.parametrize(("phase", "blocked"), [("Lagging", True), ("Starting", False)])
def test_lost_blocks_are_a_blocker_unless_a_node_is_still_starting(phase, blocked):
    lost = {"type": "Ready", "status": "False", "reason": "BlocksLost", "message": "all nodes have lost their blocks"}
    state = dataclasses.replace(STATE, conditions=(lost,), nodes=(dataclasses.replace(NODE, phase=phase),))
    assert bool(state.blocker) is blocked


def test_the_state_of_another_version_is_read_despite_unknown_and_missing_fields():
    told = dataclasses.asdict(STATE) | {"colour": "red"}
    del told["stalled"]
    told["nodes"][0]["colour"] = "red"

    assert WorldState.from_dict(told) == STATE


def test_the_table_escapes_markup_in_node_messages(text_snapshot):
    failed = dataclasses.replace(NODE, phase="Failed", message="it said [/red] and [bold]")
    console = Console(width=160, record=True, file=io.StringIO())
    console.print(world_table(dataclasses.replace(STATE, nodes=(failed,), pending_epoch=2)))
    text = console.export_text()

    title = text.splitlines()[0].strip()
    assert all(part in title for part in ("World aurora", "height 7", "aurora-0 (term 1)", "1/1", "epoch 1", "2"))
    assert title == text_snapshot
    assert "Failed" in text
    assert "it said [/red] and [bold]" in text


def test_a_key_has_a_row_for_each_generation():
    assert key_rows(STATE) == [("aurora-0", "aurora-0", 1, "a" * 32, "Active", "")]
    assert headline(STATE).startswith("height 7")
