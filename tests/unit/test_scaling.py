"""The work for an action or a block does not grow with the state, the history, the backlog or the validators.

Work is counted in executed lines of Python, SQLite instructions or messages, so a busy machine gives the same result.
"""

import asyncio
import dataclasses
import sqlite3

import pytest

from agentworld.world import World
from agentworld_core.consensus.events import BroadcastProposal, BroadcastVote, Commit
from agentworld_core.consensus.height import draft_proposal, draft_vote
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.messages import PRECOMMIT, PREVOTE, Round
from agentworld_core.ordering.mempool import SMALL_GAP_WAIT_MS, BatchLimits, Mempool, MempoolLimits
from agentworld_core.signing import sign
from agentworld_core.world.state import ObjectRecord, StateDraft
from agentworld_node.ledger.ledger import Ledger
from tests.solo import solo_block
from tests.unit.core.consensus.bench import Bench, make_block, only
from tests.unit.core.membership import worlds
from tests.unit.core.ordering.actions import action
from tests.unit.node.material import PARAMETERS, make_genesis, registrations, signer
from tests.work import count_lines

# The lines include the state tree, which is a few levels deeper in the large case.
MAX_GROWTH = 2
NO_SNAPSHOTS = dataclasses.replace(PARAMETERS, snapshot_interval=1_000, leaseless=True)
TRADE_RULES = """
from agentworld import on, rows

people = rows("people")


@on("town.fill")
def fill(town, action, first: int, end: int):
    for number in range(first, end):
        people[f"p{number:05}"] = {"gold": 100}


@on("town.trade")
def trade(town, action):
    people["p00001"]["gold"] -= 1
    people["p00008"]["gold"] += 1
"""


def test_the_work_of_a_rule_does_not_grow_with_the_rows(tmp_path):
    script = tmp_path / "town.py"
    script.write_text(TRADE_RULES)

    def lines_with(rows: int) -> int:
        world = World([script])
        ada = world.agent("ada")
        fills = [ada.action("town.fill", first=first, end=first + 100) for first in range(0, rows, 100)]
        assert all(receipt.ok for receipt in world.step([*fills, ada.action("town.trade")]))
        trade, receipts = ada.action("town.trade"), []
        lines = count_lines(lambda: receipts.extend(world.step([trade])))
        assert receipts[0].ok
        return lines

    assert lines_with(rows=10_000) < MAX_GROWTH * lines_with(rows=100)


def test_the_work_of_a_block_does_not_grow_with_the_objects():
    def lines_with(objects: int) -> int:
        chain = chain_from_genesis(make_genesis(["v0"], NO_SNAPSHOTS))
        draft = StateDraft(chain.tree)
        for number in range(objects):
            draft.put(ObjectRecord("owner", 1, {"size": number}), f"thing-{number}")
        chain = dataclasses.replace(chain, tree=draft.tree())
        assert chain.tree.root  # hashes the existing objects, which is not part of the block
        _, actions = registrations(4)
        solo_block(chain, actions, signer("v0"), time_ms=chain.time_ms + 1)  # warms up caches
        return count_lines(lambda: solo_block(chain, actions, signer("v0"), time_ms=chain.time_ms + 1))

    assert lines_with(objects=20_000) < MAX_GROWTH * lines_with(objects=200)


def test_the_work_of_a_commit_does_not_grow_with_the_height(tmp_path, monkeypatch):
    instructions: list[None] = []
    connect = sqlite3.connect

    def counting_connect(*args, **options) -> sqlite3.Connection:
        connection = connect(*args, **options)
        connection.set_progress_handler(lambda: instructions.append(None), 1)
        return connection

    monkeypatch.setattr(sqlite3, "connect", counting_connect)
    (agent,), (registration,) = registrations(1)
    ledger = Ledger.open(tmp_path, make_genesis(["v0"], NO_SNAPSHOTS))

    async def commit() -> None:
        next_action = agent.act("agent.move", {"to": [1, ledger.height]}) if ledger.height else registration
        bundle, _ = solo_block(ledger.chain, [next_action], signer("v0"), time_ms=ledger.chain.time_ms + 1)
        assert await ledger.apply(bundle)

    with asyncio.Runner() as runner:

        def work_at(height: int) -> tuple[int, int]:
            """Return the minimum work over five commits, because some commits also do periodic work."""
            while ledger.height < height:
                runner.run(commit())
            lines, sql = [], []
            for _ in range(5):
                instructions.clear()
                lines.append(count_lines(lambda: runner.run(commit())))
                sql.append(len(instructions))
            return min(lines), min(sql)

        try:
            (early_lines, early_sql), (late_lines, late_sql) = work_at(5), work_at(300)
            runner.run(ledger.wait_until_idle())
        finally:
            ledger.close()
    assert late_lines < 1.2 * early_lines
    assert 0 < late_sql < 1.2 * early_sql


def test_the_work_of_the_mempool_does_not_grow_with_the_backlog():
    def lines_with(backlog: int) -> tuple[int, int]:
        mempool = Mempool(MempoolLimits(), BatchLimits(max_actions=32))
        for number in range(backlog):
            mempool.add(action(f"agent-{number}", 1))
        newcomer = action("newcomer", 1)
        admission = count_lines(lambda: mempool.add(newcomer))
        assert len(mempool.take_batch(SMALL_GAP_WAIT_MS)) == 32
        return admission, count_lines(lambda: mempool.take_batch(SMALL_GAP_WAIT_MS))

    (short_admission, short_batch), (long_admission, long_batch) = lines_with(backlog=100), lines_with(backlog=3_000)
    assert long_admission < 1.2 * short_admission
    assert long_batch < 1.2 * short_batch


@pytest.mark.parametrize("validators", [4, 7, 13])
@pytest.mark.parametrize(("leader", "proposals"), [("a", 1), ("b", 0)])
def test_a_validator_broadcasts_two_votes_for_a_commit(validators, leader, proposals):
    names, round_ = "abcdefghijklm"[:validators], Round(1, 0)
    directory = worlds.first_directory(dict.fromkeys(names, 1))
    bench = Bench(own="a", holder=leader, directory=directory)
    block, batch = make_block(leader, round_)
    block_hash = block_hash_of(block)
    if leader != "a":
        body = draft_proposal(
            directory, (block, batch), block_hash=block_hash, round_=round_, polka_round=None, proposer_id=leader
        )
        bench.propose(dataclasses.replace(body, proposal=sign(body.proposal, worlds.signer(leader))))
    for phase in (PREVOTE, PRECOMMIT):
        for name in names[1:]:
            vote = draft_vote(directory, validator_id=name, height=1, round_=round_, phase=phase, block_hash=block_hash)
            bench.hear(sign(vote, worlds.signer(name)))
    sent = [len(only(bench.effects, kind)) for kind in (Commit, BroadcastVote, BroadcastProposal)]
    assert sent == [1, 2, proposals]
