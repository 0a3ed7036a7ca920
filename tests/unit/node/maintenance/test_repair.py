"""``repair`` restores lost data by fetching it from replicas or by executing blocks again."""

from pathlib import Path

import pytest
from aiohttp import web

from agentworld.sources import open_source
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.ledger import rebuild
from agentworld_node.ledger.data_dir import DataDir
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.recovery import Recovery
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.repair import RepairReport, repair
from agentworld_node.storage.errors import WorldFileDamaged
from tests.unit.client.scripted import scripted
from tests.unit.core.ledger.chains import Chain, make_genesis
from tests.unit.core.membership.worlds import first_directory
from tests.unit.node.maintenance.data_dirs import begin_at, change, contents, files_below, needed_blobs, sign_for
from tests.unit.node.storage.damage import flip_blob, flip_page, lose_blob

OF_EXECUTION = ("journal", "segment", "receipts", "manifest", "chunk")


def assert_as_before(report: RepairReport, folder: Path, before: set[str], chain: Chain) -> None:
    """Assert that the directory is intact, has exactly the blobs in ``before``, and opens at the chain's head."""
    assert report.after.is_intact
    assert check(folder) == report.after
    assert contents(folder) == before
    ledger = Ledger.open(folder, chain.genesis)
    assert (ledger.height, ledger.chain.state_root) == (13, chain.state.state_root)
    assert [ledger.bundle(height) for height in range(1, 14)] == chain.bundles
    assert ledger.receipt(chain.bundles[3].batch.actions[0].action_id) == chain.executions[3].receipts[0]
    ledger.close()


async def repair_from(replica: Path, folder: Path, **options: bool) -> RepairReport:
    async with open_source(str(replica)) as source:
        return await repair(folder, sources={"replica": source}, **options)


async def test_an_intact_directory_is_not_changed(folder):
    before = files_below(folder)
    report = await repair(folder)
    assert (report.mended, report.notes, report.before.is_intact) == ({}, (), True)
    assert files_below(folder) == before


async def test_execution_results_are_recomputed_by_replay(folder, chain, monkeypatch):
    before, executed, replay = contents(folder), [], Recovery.replay

    def counted(recovery, state):
        for bundle, execution in replay(recovery, state):
            executed.append(bundle.block.height)
            yield bundle, execution

    monkeypatch.setattr(Recovery, "replay", counted)
    for kind in OF_EXECUTION:
        lose_blob(folder, needed_blobs(chain, 12)[kind])
    report = await repair(folder)
    assert report.mended == {"execution": len(OF_EXECUTION)}
    assert executed == [10, 11, 12] * 2, "from the snapshot before; the chunks are known once the manifest is back"
    assert_as_before(report, folder, before, chain)


async def test_blobs_that_cannot_be_recomputed_are_fetched_from_a_replica(folder, chain, tmp_path, made_folder):
    before, theirs = contents(folder), files_below(made_folder)
    for name in (*needed_blobs(chain, 2).values(), genesis_hash(chain.genesis)):
        lose_blob(folder, name)
    flip_blob(folder, needed_blobs(chain, 9)["batch"])
    assert (await repair(folder)).after.missing > 0
    report = await repair_from(made_folder, folder)
    assert set(report.mended) <= {"replica", "execution"}
    assert_as_before(report, folder, before, chain)
    assert files_below(made_folder) == theirs


async def test_an_unrecoverable_block_does_not_discard_later_blocks(folder, chain):
    sign_for(folder, 14)
    for height, kind in ((4, "journal"), (5, "batch"), (7, "journal"), (11, "journal")):
        lose_blob(folder, needed_blobs(chain, height)[kind])
    report = await repair(folder)
    assert (report.mended, report.after.height) == ({"execution": 2}, 13)
    assert [(item.height, item.kind) for item in report.after.findings] == [(5, "batch"), (7, "journal")]


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE blocks SET batch = zeroblob(32) WHERE height = 4",
        "UPDATE blocks SET refusals = 1 WHERE height = 4",
        "DELETE FROM receipts WHERE height = 4",
        "DELETE FROM directories",
    ],
)
async def test_wrong_index_rows_are_rewritten(folder, chain, statement):
    before = contents(folder)
    change(folder, statement)
    report = await repair(folder)
    assert report.mended == {"rows": 1}
    assert_as_before(report, folder, before, chain)


@pytest.mark.parametrize("killed_in", [None, "salvage", "set_aside"])
async def test_a_damaged_page_is_repaired_from_a_replica(folder, chain, made_folder, killed_in, monkeypatch):
    before = contents(folder)
    flip_page(folder / "world.sqlite")
    if killed_in is not None:
        done = getattr(rebuild, killed_in)

        def killed(*arguments, **options):
            done(*arguments, **options)
            raise KeyboardInterrupt

        with monkeypatch.context() as patch:
            patch.setattr(rebuild, killed_in, killed)
            with pytest.raises(KeyboardInterrupt):
                DataDir.open(folder, force_check=True)
        DataDir.open(folder).close()
    report = await repair_from(made_folder, folder)
    assert killed_in is not None or WorldFileDamaged("", file=folder).message in report.before.log_problem
    assert_as_before(report, folder, before, chain)


@pytest.mark.quick
async def test_a_lost_starting_snapshot_is_fetched_from_a_replica(tmp_path, chain, made_folder, text_snapshot):
    folder = tmp_path / "data"
    ledger = Ledger.open(folder, chain.genesis)
    await begin_at(ledger, chain, 9)
    ledger.close()
    lose_blob(folder, needed_blobs(chain, 9)["manifest"])
    change(folder, "DELETE FROM snapshots")
    assert (await repair(folder)).notes == text_snapshot
    assert (await repair_from(made_folder, folder)).after.is_intact
    Ledger.open(folder, chain.genesis).close()


async def test_blobs_are_fetched_from_a_gateway_and_wrong_bytes_are_rejected(folder, chain, text_snapshot):
    before = contents(folder)
    given, lied, absent = (needed_blobs(chain, height)["receipts"] for height in (4, 5, 6))
    for name in (given, lied, absent):
        lose_blob(folder, name)

    async def serve(request: web.Request) -> web.Response:
        name = request.path.removeprefix("/v1/blobs/")
        if name == absent:
            return web.json_response({"error": {"code": "blob_not_found", "message": "no such blob"}}, status=404)
        return web.Response(body=b"something else" if name == lied else chain.blobs[name])

    async with scripted(serve) as gateway, open_source(url := gateway.url) as source:
        report = await repair(folder, sources={url: source})
    assert report.mended == {url: 1, "execution": 2}
    (note,) = report.notes
    assert (url in note, lied in note) == (True, True)
    assert note == text_snapshot
    assert_as_before(report, folder, before, chain)


async def test_a_source_that_refuses_requests_is_asked_only_once(folder, chain):
    before, asked = contents(folder), []
    for height in (4, 5):
        lose_blob(folder, needed_blobs(chain, height)["receipts"])

    async def serve(request: web.Request) -> web.Response:
        asked.append(request.path)
        return web.json_response({"error": {"code": "forbidden", "message": "not for you"}}, status=403)

    async with scripted(serve) as gateway, open_source(url := gateway.url) as source:
        report = await repair(folder, sources={url: source})
    assert (len(asked), len(report.notes)) == (1, 1)
    assert_as_before(report, folder, before, chain)


class TestLostNewestBlocks:
    @pytest.mark.quick
    async def test_they_are_fetched_from_a_replica(self, folder, chain, made_folder, text_snapshot):
        before = contents(folder)
        sign_for(folder, 14)
        lose_blob(folder, needed_blobs(chain, 13)["certificate"])
        flip_blob(folder, needed_blobs(chain, 13)["batch"])
        report = await repair(folder)
        assert (report.after.height, report.after.is_intact) == (12, False)
        assert report.notes == text_snapshot
        report = await repair_from(made_folder, folder)
        assert report.mended == {"blocks": 1}
        assert_as_before(report, folder, before, chain)

    async def test_votes_lost_lets_the_node_continue_without_them(self, folder, chain, text_snapshot):
        sign_for(folder, 16)
        assert not (await repair(folder)).after.is_intact
        report = await repair(folder, votes_lost=True)
        assert report.after.is_intact
        assert report.notes == text_snapshot
        ledger = Ledger.open(folder, chain.genesis)
        assert ledger.highest_voted_height == 0
        ledger.close()


class TestVotes:
    @pytest.mark.parametrize("how", ["gone", "damaged"])
    async def test_a_new_vote_database_is_created_only_with_votes_lost(self, folder, chain, how):
        votes = folder / "votes.sqlite"
        votes.unlink() if how == "gone" else flip_page(votes)
        damaged = None if how == "gone" else votes.read_bytes()
        report = await repair(folder)
        assert report.after.votes_problem
        assert any("--votes-lost" in note for note in report.notes)
        assert (await repair(folder, votes_lost=True)).after.is_intact
        assert how == "gone" or votes.with_name("votes.sqlite.damaged-1").read_bytes() == damaged
        Ledger.open(folder, chain.genesis).close()

    async def test_a_sole_validator_does_not_need_votes_lost(self, tmp_path):
        """No other node has seen the votes that it signed but did not commit."""
        genesis = make_genesis(first_directory({"a": 1}))
        Ledger.open(tmp_path, genesis).close()
        (tmp_path / "votes.sqlite").unlink()
        assert (await repair(tmp_path)).after.is_intact
        Ledger.open(tmp_path, genesis).close()


async def test_the_genesis_of_another_world_is_refused(folder, chain, text_snapshot):
    lose_blob(folder, needed_blobs(chain, 5)["journal"])
    with pytest.raises(InvalidField) as caught:
        await repair(folder, genesis=make_genesis(first_directory({"a": 1})))
    assert caught.value.field == "data_folder"
    assert str(caught.value) == text_snapshot
