"""An audit with several jobs has the outcome of one job, whatever is damaged or forged and whichever worker fails.

These workers run in the test's own process, so that a seed decides which ranges they take.
"""

import dataclasses
import functools
import pickle
import random
from collections import Counter

import pytest

from agentworld_client.audit import parallel
from agentworld_client.audit.parallel import ParallelVerifier, count_jobs
from agentworld_client.audit.range_workers import WorkerSetup, verify_range
from agentworld_client.audit.verifier import BundleStore, Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.directory import DirectoryChanges
from tests.unit.client.chain_source import ChainSource, forged
from tests.unit.core.ledger.chains import Chain, commit_agent_keys, make_certificate, with_fields
from tests.unit.core.membership.worlds import successor
from tests.unit.core.world.agents import action, register, rekey
from tests.unit.core.world.modules.governed import FakeSandbox

HEIGHT = 23


@functools.cache
def build_chain(*, fork_at: int = 0, forge_at: int = 0, height: int = HEIGHT) -> Chain:
    """Return a chain with new epochs, changed keys and a ban. ``forge_at`` ends it with a block of a false state."""
    chain = Chain()
    chain.commit(*map(register, ("ada", "bob", "eve")))
    for number in range(2, height + 1):
        move = action("bob", "agent.move", {"to": [number, int(number == fork_at)]}, number)
        if number == forge_at:
            bundle, blobs = forged(chain, [move], state_root="ab" * 32)
            chain.bundles.append(bundle)
            chain.blobs.update(blobs)
            break
        if number in (5, 12):  # one is pending at a snapshot, and the other is in a snapshot's own block
            chain.commit(move, directory=successor(chain.state.directories[-1].directory, DirectoryChanges()))
        elif number == 8:
            chain.commit(move, rekey("ada", "ada-2"))
        elif number == 17:
            commit_agent_keys(chain, {"eve": None})
        else:
            chain.commit(move)
    return chain


@pytest.fixture(scope="module")
def chains() -> tuple[Chain, Chain]:
    return build_chain(), build_chain(fork_at=4)


def damage(source: ChainSource, fork: Chain, chance: random.Random) -> None:
    index = chance.randrange(len(source.bundles))
    bundle, snapshot = source.bundles[index], chance.choice(source.bundles[2::3]).block.snapshot_ref
    match chance.choice(["signature", "quorum", "fork", "lost snapshot", "wrong snapshot", "no snapshots", "forged"]):
        case "signature":
            source.bundles[index] = with_fields(bundle, "batch", timestamp_ms=1)
        case "quorum":
            certificate = make_certificate(bundle.block, voters=("a",))
            source.bundles[index] = dataclasses.replace(bundle, certificate=certificate)
        case "fork":  # Each later range passes verification in isolation.
            first = index - index % 3
            source.bundles[first:] = fork.bundles[first:]
            source.blobs.update(fork.blobs)
        case "lost snapshot":
            source.blobs.pop(snapshot, None)
        case "wrong snapshot":
            source.blobs[snapshot] = b"\x00"
        case "no snapshots":
            for item in source.bundles:
                source.blobs.pop(item.block.snapshot_ref, None)
        case "forged":
            false = build_chain(forge_at=max(4, index))
            source.bundles[: len(false.bundles)] = false.bundles
            source.blobs.update(false.blobs)


@pytest.fixture
def use_workers(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(parallel, "MIN_RANGE_BLOCKS", 3)

    def use(source: ChainSource, takes) -> None:
        class Workers:
            verified_blocks = 0

            def __init__(self, setup, _genesis_hash, _ranges):
                self.options = {"sandbox": setup.create_sandbox and setup.create_sandbox(), "store": setup.store}
                self.start, self.close = lambda _count: None, lambda: None

            async def take(self, heights):
                result = await verify_range(source, source.world, heights, **self.options) if takes(heights) else None
                return pickle.loads(pickle.dumps(result))

        monkeypatch.setattr(parallel, "RangeWorkers", Workers)

    return use


def create_verifier(source: ChainSource, *, replay: bool, store=None) -> ParallelVerifier:
    setup = WorkerSetup(None, FakeSandbox if replay else None, store)
    return ParallelVerifier(source.world, setup, jobs=4, trusted_genesis=None)


async def outcome(verifier: Verifier, source: ChainSource, **bounds) -> dict:
    try:
        return (await verifier.verify(source, **bounds)).as_dict()
    except AgentWorldError as error:
        return {"error": error.as_dict(), "class": type(error)}


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 100), marks=pytest.mark.slow)], ids=str)
async def test_the_outcome_equals_that_of_one_job(chains, use_workers, tmp_path, seeds):
    seen = Counter()
    for seed in seeds:
        chance, source = random.Random(seed), ChainSource(chains[0])
        for _ in range(chance.choice((0, 1, 1, 2))):
            damage(source, chains[1], chance)
        use_workers(source, lambda _heights, chance=chance: chance.random() < 0.8)
        replay, bounds = chance.random() < 0.6, chance.choice([{}, {}, {"start": 5}, {"up_to": 19}])
        stores = [tmp_path / f"{seed}-{side}" if seed % 4 == 0 else None for side in range(2)]
        for bundle in chance.sample(source.bundles, 9) if stores[0] else ():
            for store in stores:
                BundleStore(store).put(bundle)
        one = Verifier(source.world, replay=replay, store=stores[0] and BundleStore(stores[0]), sandbox=FakeSandbox())
        many = create_verifier(source, replay=replay, store=stores[1])
        expected = await outcome(one, source, **bounds)
        assert await outcome(many, source, **bounds) == expected, f"seed {seed}"
        seen["error" in expected] += many.adopted_blocks
    assert min(seen[True], seen[False]) > 0, "workers must have had a part in valid and in invalid histories"


async def test_workers_can_verify_all_ranges_but_the_first(chains, use_workers):
    source, heights = ChainSource(chains[0]), []
    use_workers(source, lambda _heights: True)
    verifier = create_verifier(source, replay=True)
    report = await verifier.verify(source, progress=lambda height, _end: heights.append(height))
    assert verifier.adopted_blocks == HEIGHT - 3
    assert ([change.height for change in report.key_changes], report.epoch) == ([8, 17], 3)
    assert max(heights) <= HEIGHT


@pytest.mark.quick
@pytest.mark.parametrize("changes_blocks", [False, True])
async def test_a_source_that_changes_during_the_audit(chains, use_workers, changes_blocks):
    source = ChainSource(chains[0])
    expected = await outcome(Verifier(source.world, replay=True), source)

    def takes(heights: range) -> bool:
        if heights.start == 16:  # the parent needs the state now, and the snapshot at height 12 is gone or another one
            del source.blobs[source.bundles[11].block.snapshot_ref]
            if changes_blocks:
                source.bundles, source.blobs = chains[1].bundles, chains[1].blobs
        return heights.start != 16

    use_workers(source, takes)
    actual = await outcome(create_verifier(source, replay=True), source)
    if changes_blocks:
        assert (actual["class"], actual["error"]["height"]) == (VerificationFailed, 15)
    else:
        assert actual == expected


@pytest.mark.parametrize("start", [4, 5, 6, 23])
async def test_a_part_names_the_block_that_it_follows(chains, use_workers, start):
    source = ChainSource(chains[0])
    use_workers(source, lambda _heights: True)
    verifier = create_verifier(source, replay=True)
    await verifier.verify(source, start=start)
    assert verifier.prev_block_hash == source.bundles[start - 1].block.prev_block_hash


@pytest.mark.parametrize(
    ("spare_mib", "snapshot_mib", "jobs"), [(None, 128, 8), (4096, 0, 8), (600, 0, 2), (4096, 128, 3), (10, 0, 1)]
)
def test_the_default_number_of_jobs_fits_the_memory(spare_mib, snapshot_mib, jobs):
    assert count_jobs(cores=8, spare_bytes=spare_mib and spare_mib << 20, snapshot_bytes=snapshot_mib << 20) == jobs
