"""``check`` reports all damaged or missing data in a data directory, and changes nothing."""

import shutil

import pytest

from agentworld_core.errors import NewerFormat
from agentworld_node.ledger.data_dir import DataDir
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from agentworld_node.storage.errors import DataDirLocked, VotesMissing
from agentworld_node.storage.votes_file import VOTE, SignedMessage, VotesFile
from agentworld_node.storage.world_file import WorldFile
from tests.unit.node.maintenance.data_dirs import change, files_below, needed_blobs, sign_for
from tests.unit.node.storage.damage import flip_blob, flip_page, lose_blob


def test_a_copy_of_a_running_node_is_intact_and_check_changes_no_file(folder, tmp_path, chain):
    ledger = Ledger.open(folder, chain.genesis)
    with pytest.raises(DataDirLocked):
        check(folder)
    copy = shutil.copytree(folder, tmp_path / "copy", ignore=shutil.ignore_patterns("*-shm"))
    ledger.close()
    assert (copy / "world.sqlite-wal").stat().st_size > 0
    for place in (copy, folder):
        before = files_below(place)
        report = check(place)
        assert (report.is_intact, report.height, report.snapshots) == (True, 13, (9, 12))
        assert (report.stored.blobs, report.unreferenced.blobs) == (86, 0)
        assert files_below(place) == before


def test_missing_blobs_of_every_kind_are_reported(folder, chain):
    lost = {(needed_blobs(chain, 5)["block"], "block", 5), (needed_blobs(chain, 2)["directory"], "directory", 4)}
    lost |= {
        (name, kind, 6) for kind, name in needed_blobs(chain, 6).items() if kind not in ("block", "manifest", "chunk")
    }
    lost |= {(needed_blobs(chain, 9)["manifest"], "manifest", 9), (needed_blobs(chain, 12)["chunk"], "chunk", 12)}
    for name, _, _ in lost:
        lose_blob(folder, name)
    report = check(folder)
    assert {(item.hash, item.kind, item.height) for item in report.findings} == lost
    assert (report.missing, report.damaged, report.is_intact) == (len(lost), 0, False)


def test_a_damaged_blob_fails_the_check_only_if_it_is_referenced(folder, chain):
    with WorldFile(folder / "world.sqlite") as world:
        (loose,) = world.put([b"nobody's"])
    flip_blob(folder, loose)
    report = check(folder)
    assert (report.is_intact, report.damaged, report.damaged_unreferenced) == (True, 0, 1)
    bad = needed_blobs(chain, 9)["manifest"]
    flip_blob(folder, bad)
    report = check(folder)
    assert (report.is_intact, report.damaged, report.damaged_unreferenced) == (False, 1, 1)
    assert (bad, "damaged", "manifest", 9) in [(it.hash, it.problem, it.kind, it.height) for it in report.findings]


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM blocks WHERE height = 4",
        "UPDATE blocks SET batch = zeroblob(32) WHERE height = 4",
        "UPDATE blocks SET refusals = 1 WHERE height = 4",
        "DELETE FROM receipts WHERE height = 5",
        "UPDATE receipts SET height = 9 WHERE height = 5",
        "DELETE FROM directories",
        "INSERT INTO snapshots VALUES (99, 1)",
    ],
)
def test_index_rows_that_contradict_the_blocks_are_reported(folder, statement):
    change(folder, statement)
    report = check(folder)
    assert (report.is_intact, report.index_problem_count, len(report.index_problems)) == (False, 1, 1)


def test_a_damaged_page_is_reported(folder, text_snapshot):
    flip_page(folder / "world.sqlite")
    assert check(folder).log_problem.split(": ")[:2] == text_snapshot  # the rest comes from SQLite


def test_blocks_missing_below_the_highest_vote_are_reported(folder, text_snapshot):
    sign_for(folder, 14)
    assert check(folder).is_intact, "it has committed 13"
    sign_for(folder, 16)
    report = check(folder)
    assert not report.is_intact
    assert report.log_problem == text_snapshot


@pytest.mark.parametrize("how", ["gone", "empty", "damaged"])
def test_a_lost_vote_database_is_reported(folder, how, text_snapshot):
    votes = folder / "votes.sqlite"
    if how == "damaged":
        flip_page(votes)
    else:
        votes.write_bytes(b"") if how == "empty" else votes.unlink()
    report = check(folder)
    assert not report.is_intact
    assert report.votes_problem.partition(":")[0] == text_snapshot


def test_a_damaged_write_ahead_log_of_the_vote_database_is_reported(folder, tmp_path, text_snapshot):
    with VotesFile(folder / "votes.sqlite") as votes:
        for number in range(5):
            votes.put(SignedMessage(14, VOTE, b"signed %d" % number))
        copy = shutil.copytree(folder, tmp_path / "copy", ignore=shutil.ignore_patterns("*-shm"))
    log = copy / "votes.sqlite-wal"
    log.write_bytes(log.read_bytes().replace(b"signed 1", b"signed 7"))
    assert "votes.sqlite-wal" in check(copy).votes_problem
    assert check(copy).votes_problem == text_snapshot
    with pytest.raises(VotesMissing):
        DataDir.open(copy)


def test_a_newer_format_is_not_reported_as_damage(folder):
    with WorldFile(folder / "world.sqlite") as world, world.raw_connection() as tables:
        tables.execute("PRAGMA user_version=3")
    with pytest.raises(NewerFormat):
        check(folder)
