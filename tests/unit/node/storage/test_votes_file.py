"""The vote database either keeps every message that a validator has signed, or detects the loss."""

import shutil
from pathlib import Path

import pytest

from agentworld_node.storage.errors import VotesMissing
from agentworld_node.storage.votes_file import VOTE, SignedMessage, VotesFile, check_wal

VOTES = [SignedMessage(height, VOTE, bytes([height]) * 100) for height in range(1, 9)]


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """Return a vote database as a killed process leaves it, with eight votes that are only in the write-ahead log."""
    with VotesFile(tmp_path / "votes.sqlite") as votes:
        for vote in VOTES:
            votes.put(vote)
        for path in tmp_path.glob("*[!m]"):
            shutil.copy(path, tmp_path / path.name.replace("votes", "killed"))
    return tmp_path / "killed.sqlite"


def test_votes_survive_a_kill(killed):
    check_wal(killed)
    with VotesFile(killed) as votes:
        assert votes.above(6) == VOTES[6:]


def test_damage_before_later_votes_in_the_write_ahead_log_is_detected(killed):
    log = killed.with_name("killed.sqlite-wal")
    data = log.read_bytes()
    at = data.index(VOTES[3].message)
    log.write_bytes(data[:at] + b"\xa5" + data[at + 1 :])
    with pytest.raises(VotesMissing):
        check_wal(killed)


def test_a_torn_last_vote_is_dropped_without_an_error(killed):
    log = killed.with_name("killed.sqlite-wal")
    data = log.read_bytes()
    at = data.index(VOTES[7].message)
    log.write_bytes(data[:at] + bytes(100) + data[at + 100 :])
    check_wal(killed)
    with VotesFile(killed) as votes:
        assert votes.highest == 7


def test_stale_frames_after_a_log_reset_are_not_damage(killed):
    with VotesFile(killed) as votes:
        votes._rows("PRAGMA wal_checkpoint(RESTART)")
        votes.put(SignedMessage(9, VOTE, b"new"))
        check_wal(killed)


def test_a_log_truncated_in_its_last_write_is_not_damage(killed):
    log = killed.with_name("killed.sqlite-wal")
    data = log.read_bytes()
    for length in (0, 7, 31, 32, 40, 56, 4096, *range(len(data) - 4200, len(data), 97)):
        log.write_bytes(data[:length])
        check_wal(killed)
