"""The order of a comparison's runs, and the rows that describe a win or a loss."""

import json
from functools import partial

import pytest

from tests.bench.processes import LoadRun
from tests.bench.report import format_row, write_json
from tests.bench.rounds import alternate, compare_cpu_time, compare_latency, compare_rates


def run_of(seconds: float) -> LoadRun:
    return LoadRun(committed=100, seconds=seconds, cpu_seconds=seconds, latencies=[0, seconds, 99])


def test_the_order_of_the_loads_alternates():
    order = []

    def load(name: str) -> LoadRun:
        order.append(name)
        return run_of(len(order))

    runs = alternate({name: partial(load, name) for name in "abc"}, 3)
    assert "".join(order) == "abccbaabc"
    assert [run.seconds for run in runs["a"]] == [1, 6, 7]


@pytest.mark.parametrize(
    ("compare", "their_seconds", "text", "ratio"),
    [
        (
            compare_rates,
            1,
            (
                "0.50 times the rate of peer (100 actions/s); 3 pairs range from 0.25 to 1.00; "
                "misses the goal of at least 2"
            ),
            0.5,
        ),
        (
            compare_cpu_time,
            8,
            "0.25 times the CPU time of peer (80 ms); 3 pairs range from 0.12 to 0.50; meets the goal of at most 0.5",
            4,
        ),
        (
            compare_latency,
            1,
            "2.00 times the latency of peer (1 s); 3 pairs range from 1.00 to 4.00; misses the goal of at most 0.5",
            0.5,
        ),
    ],
)
def test_a_row_gives_our_multiple_and_the_json_how_much_better_we_are(tmp_path, compare, their_seconds, text, ratio):
    ours, theirs = [run_of(1), run_of(2), run_of(4)], [run_of(their_seconds)] * 3
    result = compare(ours, theirs, id="subject", case="case", peer="peer", goal=2)
    assert format_row(result).endswith(f"| {text} |")
    write_json([result], "machine", tmp_path / "bench.json")
    (row,) = json.loads((tmp_path / "bench.json").read_text())
    assert (row["ratio"], row["met"]) == (ratio, "meets" in text)
