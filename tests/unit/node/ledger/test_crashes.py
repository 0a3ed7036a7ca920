"""A power cut at any point loses no acknowledged block, vote or revocation."""

import asyncio
import os
import random

import pytest

from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import PRECOMMIT, PREVOTE, Round
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import encode_proposal, encode_vote
from tests.unit.core.consensus.bench import proposal, vote
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import statement
from tests.unit.core.world.agents import action, register
from tests.unit.node.crashed import after_power_cut, close_crashed_ledger
from tests.unit.node.storage.faults import CrashDisk, PowerCut

SEEDS = range(int(os.environ.get("CRASH_SEEDS", "10")))
LIVES = 6
BLOCKS = 12


@pytest.fixture(scope="module")
def chain() -> Chain:
    made = Chain()
    made.commit(register("ada"))
    for nonce in range(1, BLOCKS):
        made.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
    return made


class Acknowledged:
    """The blocks, votes and revocations that the ledger has acknowledged as durable."""

    def __init__(self) -> None:
        self.height = 0
        self.votes: dict[int, list[object]] = {}
        self.revoked: set[str] = set()

    def check(self, ledger: Ledger, chain: Chain) -> None:
        assert ledger.height >= self.height
        assert [ledger.bundle(height) for height in range(1, ledger.height + 1)] == chain.bundles[: ledger.height]
        assert ledger.unreadable(range(1, ledger.height + 1)) == []
        durable = [*ledger.durable_votes.votes, *ledger.durable_votes.proposals]
        for height, signed in self.votes.items():
            assert not signed or height <= ledger.highest_voted_height
            if height > ledger.height:
                assert [item for item in signed if item not in durable] == []
        assert self.revoked <= set(ledger.revocations.key_ids)


async def live(ledger: Ledger, chain: Chain, known: Acknowledged, rng: random.Random) -> None:
    """Vote and commit until the power is cut or all blocks are committed."""
    while ledger.height < BLOCKS:
        height, round_ = ledger.height + 1, Round(0, rng.randrange(3))
        body = proposal("a", round_, height=height)
        signed = known.votes.setdefault(height, [])
        if rng.random() < 0.5:
            await ledger.store_signed(encode_proposal(body))
            signed.append(body)
        for phase in (PREVOTE, PRECOMMIT):
            mine = vote("a", round_, phase, body, height=height)
            await ledger.store_signed(encode_vote(mine, None))
            signed.append(mine)
        if rng.random() < 0.2:
            said = statement(f"{rng.randrange(16**8):08x}" * 4, "gov")
            await ledger.store_revocation(said)
            known.revoked.add(said.key_id)
        await ledger.apply(chain.bundles[ledger.height])
        known.height = ledger.height


@pytest.mark.parametrize("seed", SEEDS)
def test_power_cuts_lose_no_acknowledged_write(tmp_path, chain, seed):
    rng, known, folder = random.Random(seed), Acknowledged(), tmp_path / "data"
    folder.mkdir()

    async def one_life() -> Ledger | None:
        ledger = None
        disk.cut_power_in(rng.randint(1, 60))
        try:
            ledger = Ledger.open(folder, chain.genesis, files=disk)
            known.check(ledger, chain)
            await live(ledger, chain, known, rng)
            await ledger.wait_until_idle()
        except PowerCut, AgentWorldError:
            assert disk.is_off
        return ledger

    for life in range(LIVES):
        disk = CrashDisk(folder, seed=100 * seed + life)
        with asyncio.Runner() as runner:
            ledger = runner.run(one_life())
            after = after_power_cut(folder, disk)
            if ledger is not None:
                runner.run(close_crashed_ledger(ledger))
        folder = after
    ledger = Ledger.open(folder, chain.genesis, files=CrashDisk(folder))
    known.check(ledger, chain)
    ledger.close()
