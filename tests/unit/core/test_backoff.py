"""Retry delays double up to a maximum."""

from agentworld_core.backoff import Backoff, backoff_delay


def take_delays(backoff: Backoff, count: int) -> list[float]:
    delays = []
    for _ in range(count):
        delays.append(backoff.delay)
        backoff.increase()
    return delays


def test_delay_doubles_up_to_the_maximum():
    expected = [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]
    assert take_delays(Backoff(initial=0.1, maximum=2.0), 7) == expected
    assert [backoff_delay(failures, initial=0.1, maximum=2.0) for failures in range(1, 8)] == expected


def test_reset_returns_to_the_initial_delay():
    backoff = Backoff(initial=1, maximum=30)
    take_delays(backoff, 10)
    backoff.reset()
    assert take_delays(backoff, 2) == [1, 2]


def test_doubling_continues_from_a_raised_delay():
    backoff = Backoff(initial=1, maximum=30)
    backoff.delay = 5
    assert take_delays(backoff, 4) == [5, 10, 20, 30]
    backoff.delay = 100
    assert take_delays(backoff, 2) == [100, 30]


def test_integer_delays_stay_integers():
    delay = backoff_delay(3, initial=1_000, maximum=60_000)
    assert (delay, type(delay)) == (4_000, int)


def test_many_failures_do_not_overflow():
    assert backoff_delay(10**9, initial=0.5, maximum=60.0) == 60.0
