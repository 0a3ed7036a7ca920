"""Tests that a party's status reports unreachable parties, clock skew and open proposals."""

import dataclasses
from typing import Any

import pytest

from agentworld_client.nodes.status import LAGGING, NOT_COMPARED, MemberSeen, OpenProposal
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_supervisor.status import WorldState
from tests.unit.control.parties import Party
from tests.unit.control.test_parties import world as world  # noqa: PLC0414 - a fixture


async def status_with(party: Party, **fields: Any) -> WorldState:
    """Return the state of a party whose node reports these fields."""
    report = type(party.poller)._report
    party.poller._report = lambda *arguments: dataclasses.replace(report(party.poller, *arguments), **fields)
    return await party.passes(2)


async def test_lost_quorum_gives_one_note_that_names_the_unreachable_parties(world, text_snapshot):
    keys = world["ada"].base.keys
    world.chain.silent.update(("cy-0", "di-0"))
    stalled = ProgressVerdict(state="NoQuorum", message="2 of 4 validators are in touch", stalled=True)
    state = await status_with(
        world["ada"], sync_state=LAGGING, sync_reason=NOT_COMPARED, sync_kind="no_quorum", progress=stalled
    )
    (note,) = state.notes
    assert note.startswith("QuorumLost: ")
    assert all(token in note for token in ("2 of 4", "cy-0, di-0"))
    assert note == text_snapshot
    assert (state.phase, state.voting, state.problems) == ("NoQuorum", 2, ())
    assert [member.phase for member in (*state.nodes, *state.others)] == ["Waiting", "Waiting", "Away", "Away"]
    assert state.keys == keys != ()
    assert world["ada"].condition("Degraded")[0] == "QuorumLost"


@pytest.mark.parametrize(
    ("offsets_s", "expected", "kind"),
    [
        ((-600, -600, -600), "bo-0, cy-0, di-0", "Degraded"),
        ((0, 0, -600), "ada-0, bo-0, cy-0", "FaultTolerant"),
    ],
    ids=["own_clock", "other_party"],
)
async def test_clock_skew_is_reported_in_a_note(world, offsets_s, expected, kind, text_snapshot):
    members = tuple(
        MemberSeen(node_id=name, connected=True, in_step=True, clock_offset_ms=1000 * seconds)
        for name, seconds in zip(("bo-0", "cy-0", "di-0"), offsets_s, strict=True)
    )
    state = await status_with(world["ada"], members=members)
    (note,) = state.notes
    assert note.startswith("ClocksDiffer: ")
    assert all(token in note for token in (expected, "10 minutes"))
    assert note == text_snapshot
    assert (world["ada"].condition(kind)[0], state.settled) == ("ClocksDiffer", True)


@pytest.mark.parametrize(
    ("proposal_state", "signers", "expected"),
    [
        ("shadowed", ["bo"], "`agentworld proposal approve 7`"),
        ("shadowed", ["ada", "bo"], "cy, di"),
        ("proposed", ["bo"], "`agentworld proposal dry-run 7`"),
        ("approved", ["bo", "cy", "di"], "`agentworld proposal apply 7`"),
    ],
    ids=["needs_own_approval", "needs_other_approvals", "needs_dry_run", "approved"],
)
async def test_open_proposal_is_reported_with_the_next_command(world, proposal_state, signers, expected, text_snapshot):
    proposal = OpenProposal(number=7, state=proposal_state, key_ids=tuple(world[n].signer.key_id for n in signers))
    state = await status_with(world["ada"], open_proposals=(proposal,))
    (note,) = state.notes
    assert note.startswith("ProposalOpen: proposal 7 ")
    assert expected in note
    assert note == text_snapshot
    assert state.settled
