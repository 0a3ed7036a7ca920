"""Tests that all founders of a shared world end up with the same genesis.

The hash of a genesis covers its signatures, so a complete genesis must never gain or lose one.
"""

import asyncio
import dataclasses
from pathlib import Path

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import FAILED, app
from agentworld_cli.commands import governance
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_node.membership.draft_exchange import FOUNDING
from agentworld_supervisor.shared_genesis import GenesisExchange
from tests.unit.control.founders import Founders
from tests.waiting import eventually


@pytest.fixture
def founders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Founders:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "di"))
    monkeypatch.delenv("AGENTWORLD_DATA", raising=False)
    return Founders(tmp_path)


class CollectingFounder:
    """The signature collection of ada's ``found`` command, with direct calls in place of a network."""

    def __init__(self, founders: Founders):
        self.home, self.handlers = founders["ada"].home, {}
        meeting = GenesisExchange(self, self.home, founders["ada"].declared.topology())
        self.task = asyncio.create_task(meeting.collect(founders.draft, on_waiting=lambda _draft: None))

    def restrict(self, _admission) -> None:
        pass

    def serve(self, protocol, handler) -> None:
        self.handlers[protocol] = handler

    async def send(self, draft: Draft | None = None) -> Draft:
        await eventually(lambda: self.handlers)
        return read_draft(await self.handlers[FOUNDING]("peer", draft.encode() if draft else b""), file="answer")

    def stored(self) -> Draft:
        return read_draft(self.home.unsigned()["genesis.cbor"], file="stored")


async def second_round(founders: Founders, founder: CollectingFounder) -> Draft:
    """Collect the signatures of bo and cy, and return the draft, which is one signature short of complete."""
    for name in ("bo", "cy"):
        draft = await founder.send(founders.signed(name, draft=await founder.send()))
    return draft


def test_complete_genesis_accepts_no_further_signature(founders):
    complete = founders.complete("ada", "bo", "cy")
    late = founders.signed("ada", "bo", "cy", "di")
    assert founders.signed("di", draft=complete) == complete
    assert complete.merged(late) == complete


def test_incomplete_copy_adopts_a_complete_genesis_unchanged(founders):
    complete = founders.complete("ada", "bo", "cy")
    for copy in (founders.signed("ada", "bo", "cy", "di"), founders.signed("bo", "cy", "di")):
        assert copy.merged(complete).document == complete.document


def test_complete_genesis_with_different_content_is_not_adopted(founders):
    other = Draft(document=dataclasses.replace(founders.draft.document, created_at_ms=2))
    complete = founders.signed("ada", "bo", "cy", "ada", "bo", draft=other)
    assert founders.draft.merged(complete).lacks()


async def test_parties_that_sign_concurrently_get_the_same_genesis(founders):
    founder = CollectingFounder(founders)
    draft = await second_round(founders, founder)
    answers = [await founder.send(founders.signed(name, draft=draft)) for name in ("bo", "di")]
    assert [genesis_hash(answer.document) for answer in answers] == [genesis_hash(await founder.task)] * 2


async def test_founder_stores_a_complete_genesis_before_responding(founders):
    """Otherwise a founder that crashes after the answer would complete another genesis when it is restarted."""
    founder = CollectingFounder(founders)
    answer = await founder.send(founders.signed("bo", draft=await second_round(founders, founder)))
    founder.task.cancel()
    assert not answer.lacks()
    assert founder.stored().document == answer.document


async def test_one_signature_on_a_copy_cannot_complete_a_second_genesis(founders):
    founder = CollectingFounder(founders)
    draft = await second_round(founders, founder)
    founder.task.cancel()
    assert founders.signed("di", draft=draft).lacks()


def test_sign_leaves_a_complete_genesis_unchanged(founders):
    complete, file = founders.complete("ada", "bo", "cy"), Path("genesis.cbor")
    file.write_bytes(complete.encode())
    result = CliRunner().invoke(app, ["governance", "sign", str(file)])
    assert read_draft(file.read_bytes(), file="").document == complete.document
    assert genesis_hash(complete.document) in result.output


def test_sign_keeps_a_genesis_that_was_completed_during_the_prompt(founders, monkeypatch):
    complete, file = founders.complete("ada", "bo", "cy"), Path("genesis.cbor")
    file.write_bytes(founders.signed("ada", "bo", "cy", "ada").encode())
    monkeypatch.setattr(governance, "confirm", lambda *_: file.write_bytes(complete.encode()))
    result = CliRunner().invoke(app, ["governance", "sign", str(file)])
    assert read_draft(file.read_bytes(), file="").document == complete.document
    assert genesis_hash(complete.document) in result.output


def test_two_complete_copies_with_different_hashes_are_refused(founders):
    copies = {"one.cbor": founders.complete("ada", "bo", "cy"), "two.cbor": founders.complete("bo", "cy", "di")}
    for name, copy in copies.items():
        Path(name).write_bytes(copy.encode())
    result = CliRunner().invoke(app, ["governance", "sign", *copies])
    assert result.exit_code == FAILED
    assert all(genesis_hash(copy.document) in result.output for copy in copies.values())
