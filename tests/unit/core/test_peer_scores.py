"""Tests for peer scores: bans per subject, backoff after failures, adaptive timeouts, and bounded memory."""

from agentworld_core.peer_scores import DEFAULT_LATENCY, MAX_SCORED_PEERS, MIN_TIMEOUT_MS, PeerScores


def banned_for(scores: PeerScores, now: int) -> int:
    """Return the remaining ban time of peer ``p`` in milliseconds, rounded up to whole seconds."""
    return next(wait for wait in range(1000, 10**6, 1000) if not scores.is_banned("p", "head", now + wait))


class TestBans:
    def test_ban_duration_doubles_up_to_a_limit(self):
        scores, now, lengths = PeerScores(), 0, []
        for _ in range(7):
            scores.ban("p", "head", now, why="forged")
            lengths.append(banned_for(scores, now))
            now += lengths[-1]
        assert lengths == [10_000, 20_000, 40_000, 80_000, 160_000, 320_000, 320_000]

    def test_ban_applies_to_one_peer_and_subject_and_records_its_reason(self):
        scores = PeerScores()
        scores.ban("p", "head", 0, why="forged")
        assert scores.is_banned("p", "head", 1)
        assert not scores.is_banned("p", "action", 1)
        assert not scores.is_banned("q", "head", 1)
        assert scores.score("p").bans["head"].why == "forged"

    def test_old_bans_do_not_lengthen_a_new_one(self):
        scores = PeerScores()
        for _ in range(5):
            scores.ban("p", "head", 0, why="forged")
        assert scores.penalty_rank("p", 10**6) == (False, False, 0)
        scores.ban("p", "head", 10**6, why="forged")
        assert banned_for(scores, 10**6) == 10_000


class TestRankingAndTimeouts:
    def test_peers_without_penalties_rank_first_and_banned_peers_last(self):
        scores = PeerScores()
        scores.ban("banned", "head", 100_000, why="forged")
        scores.ban("was banned", "head", 0, why="forged")
        scores.record_failure("paused", "get", 100_000, waited_ms=1000, why="silent")
        scores.record_response("good", "get", took_ms=1000)
        peers = ["banned", "paused", "was banned", "good"]
        assert sorted(peers, key=lambda peer: scores.penalty_rank(peer, 100_000)) == [
            "good",
            "was banned",
            "paused",
            "banned",
        ]

    def test_backoff_ends_after_its_delay_or_on_a_response(self):
        scores = PeerScores()
        for _ in range(3):
            scores.record_failure("p", "get", 0, waited_ms=0, why="silent")
        assert scores.penalty_rank("p", 3900)[1]
        assert not scores.penalty_rank("p", 4100)[1]
        scores.record_response("p", "get", took_ms=100)
        assert not scores.penalty_rank("p", 3900)[1]

    def test_timeout_adapts_to_the_latency_per_peer_and_request_type(self):
        scores = PeerScores()
        unknown = DEFAULT_LATENCY.mean_ms + 4 * DEFAULT_LATENCY.deviation_ms
        assert scores.timeout_ms("p", "get") == unknown
        for _ in range(50):
            scores.record_response("p", "get", took_ms=10)
            scores.record_response("p", "get much", took_ms=2000)
        assert scores.timeout_ms("p", "get") == MIN_TIMEOUT_MS
        assert 2000 <= scores.timeout_ms("p", "get much") < 2100
        assert scores.timeout_ms("q", "get") == unknown

    def test_timeout_grows_after_each_timeout_until_a_response_arrives(self):
        scores = PeerScores()
        scores.record_response("p", "get", took_ms=10)
        scores.record_failure("p", "get", 0, waited_ms=0, why="the connection broke")
        assert scores.timeout_ms("p", "get") == MIN_TIMEOUT_MS
        for _ in range(3):
            before = scores.timeout_ms("p", "get")
            scores.record_failure("p", "get", 0, waited_ms=10_000, why="silent")
            assert scores.timeout_ms("p", "get") > before
        scores.record_response("p", "get", took_ms=10)
        assert scores.timeout_ms("p", "get") == MIN_TIMEOUT_MS


def test_number_of_scored_peers_is_bounded():
    scores = PeerScores()
    for number in range(3 * MAX_SCORED_PEERS):
        scores.ban(f"stranger-{number}", "head", number, why="forged")
    assert len(scores.banned(4000)) == MAX_SCORED_PEERS
    assert scores.is_banned(f"stranger-{3 * MAX_SCORED_PEERS - 1}", "head", 4000)
    assert not scores.is_banned("stranger-0", "head", 4000)
