"""A lag is brief if the node lacks only a few blocks, and has not known of any of them for long."""

from agentworld_node.sync.lag import MAX_BRIEF_LAG_BLOCKS, MAX_BRIEF_LAG_MS, MAX_COMPILING_LAG_MS, LagTimer


def in_sync() -> LagTimer:
    timer = LagTimer()
    timer.has_been_in_sync = True
    return timer


def test_a_node_that_has_never_caught_up_gets_no_grace():
    timer = LagTimer()
    timer.record(5, height=0, now_ms=0)
    assert not timer.is_brief(height=0, now_ms=0)


def test_the_grace_starts_with_the_first_block_after_an_idle_time_and_is_not_renewed():
    timer, start_ms = in_sync(), 100 * MAX_BRIEF_LAG_MS
    timer.record(1, height=0, now_ms=0)
    timer.record(5, height=1, now_ms=start_ms)
    timer.record(6, height=1, now_ms=start_ms + MAX_BRIEF_LAG_MS - 1)
    assert timer.is_brief(height=1, now_ms=start_ms + MAX_BRIEF_LAG_MS - 1)
    assert not timer.is_brief(height=1, now_ms=start_ms + MAX_BRIEF_LAG_MS)


def test_a_node_that_follows_a_busy_world_at_a_distance_stays_within_the_grace():
    timer = in_sync()
    for height in range(1000):
        timer.record(height + 10, height=height, now_ms=1000 * height)
        assert timer.is_brief(height=height, now_ms=1000 * height)


def test_a_large_lag_is_never_brief_and_needs_bounded_memory():
    timer = in_sync()
    for height in range(1, 4 * MAX_BRIEF_LAG_BLOCKS):
        timer.record(height, height=0, now_ms=0)
    assert not timer.is_brief(height=0, now_ms=0)
    assert len(timer._learned) == MAX_BRIEF_LAG_BLOCKS + 1


def test_a_compilation_excuses_any_number_of_blocks_for_a_limited_time():
    timer, late_ms = in_sync(), 4 * MAX_BRIEF_LAG_MS
    timer.record(10 * MAX_BRIEF_LAG_BLOCKS, height=1, now_ms=0)
    assert timer.is_brief(height=1, now_ms=late_ms, compiled_at_ms=late_ms)
    assert timer.is_brief(height=1, now_ms=late_ms + MAX_BRIEF_LAG_MS - 1, compiled_at_ms=late_ms)
    assert not timer.is_brief(height=1, now_ms=late_ms + MAX_BRIEF_LAG_MS, compiled_at_ms=late_ms)
    assert not timer.is_brief(height=1, now_ms=MAX_COMPILING_LAG_MS, compiled_at_ms=MAX_COMPILING_LAG_MS)
    assert not LagTimer().is_brief(height=1, now_ms=0, compiled_at_ms=0)
