"""The results that a benchmark run writes to build/bench.json and to the documentation."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.bench import __main__ as bench
from tests.bench.pages import HEADER, parse_tables, select_headlines
from tests.bench.report import (
    BEGIN,
    END,
    LATENCY,
    PAGE,
    README,
    ROOT,
    Result,
    format_row,
    publish,
    read_generated,
    write_json,
)

TOWN = Result(id="town", case="CPU", ours=0.5, unit="cores", headline=True)
MEMORY = Result(id="memory", case="memory after an hour", ours=200, unit="MiB")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in (PAGE, README):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"before\n{BEGIN}\n{END}\nafter\n")
    return tmp_path


def table_after(root: Path, result: Result, machine: str) -> str:
    publish([result], machine, subjects=["town", "memory"], root=root)
    return read_generated(root / PAGE)


def test_the_page_has_the_rows_for_users_and_the_readme_repeats_three():
    for_users, headlines = (parse_tables(read_generated(ROOT / page)) for page in (PAGE, README))
    assert all(row.is_for_users for row in for_users)
    assert (len(headlines), 12 <= len(for_users) <= 18) == (3, True)
    assert read_generated(ROOT / README) == select_headlines(read_generated(ROOT / PAGE))


def test_the_page_shows_losses_but_no_goal_or_earlier_release(root):
    row = Result(id="beats", case="Idle: disk", ours=5, theirs=10, unit="MB", peer="agent-world 0.2.0", limit=4)
    loss = replace(row, case="Idle: CPU", unit="Hz", peer="a tenth of them", ratios=[0.5], goal=1)
    not_for_users = replace(row, case="Idle: memory")
    publish([row, replace(loss, peer=row.peer), loss, not_for_users], "machine A", subjects=["beats"], root=root)
    assert read_generated(root / PAGE).splitlines()[4:] == [
        "| `beats` | Idle: disk | 5 MB |  |",
        "| `beats` | Idle: CPU | 5 Hz | 0.50 times the rate of a tenth of them (10 Hz) |",
    ]


@pytest.mark.parametrize(
    ("ratio", "cpu_percent", "verdict"),
    [(20, 50, "meets the goal of"), (5, 95, "not at most 0.1, but meets"), (5, 89, "misses the goal of")],
)
def test_a_goal_may_accept_a_cpu_bound_run(tmp_path, ratio, cpu_percent, verdict):
    row = replace(TOWN, theirs=1, quantity="time", ratios=[ratio], goal=10, cpu_percent=cpu_percent)
    write_json([row], "machine A", tmp_path / "bench.json")
    assert verdict in format_row(row)
    assert json.loads((tmp_path / "bench.json").read_text())[0]["met"] == ("meets" in verdict)


def test_the_readme_keeps_the_ratio_but_not_the_goal_or_the_range(root):
    row = Result(
        id="town", case="rate", ours=5, theirs=10, unit="Hz", peer="peer", ratios=[0.4, 0.5, 0.6], goal=1, headline=True
    )
    assert "; 3 pairs range from 0.40 to 0.60 |" in table_after(root, row, "machine A")
    assert read_generated(root / README).splitlines()[4:] == [
        "| `town` | rate | **5 Hz** | 0.50 times the rate of peer (10 Hz) |"
    ]


def test_a_subject_replaces_only_its_own_rows(root):
    table_after(root, Result(id="memory", case="memory after an hour", ours=300, unit="MiB"), "machine A")
    table_after(root, TOWN, "machine A")
    assert table_after(root, MEMORY, "machine A").splitlines()[4:] == [
        "| `town` | CPU | **0.5 cores** |  |",
        "| `memory` | memory after an hour | 200 MiB |  |",
    ]
    readme = (root / README).read_text()
    assert readme.startswith("before\n")
    assert readme.endswith(f"| `town` | CPU | **0.5 cores** |  |\n\n{END}\nafter\n")


@pytest.mark.parametrize(("old", "new"), [("laptop", "server"), ("3.11", "3.12"), ("0.3.0", "0.4.0")])
def test_rows_keep_their_caption_until_they_are_measured_again(root, old, new):
    first = "a laptop, Python 3.11, agent-world 0.3.0"
    second = first.replace(old, new)
    town_table = table_after(root, TOWN, first)
    table_after(root, MEMORY, first)
    assert (
        table_after(root, MEMORY, second) == f"{town_table}\n\nMeasured on {second}.\n\n{HEADER}\n{format_row(MEMORY)}"
    )
    assert read_generated(root / README) == town_table
    assert first not in table_after(root, TOWN, second)


@pytest.mark.parametrize("python", ["3.11.7", "3.11.0rc1"])
def test_patch_releases_of_python_share_a_table(root, python):
    table_after(root, TOWN, "a laptop, Python 3.11.2")
    table = table_after(root, MEMORY, f"a laptop, Python {python}")
    assert table == f"Measured on a laptop, Python 3.11.\n\n{HEADER}\n{format_row(TOWN)}\n{format_row(MEMORY)}"


def test_a_partial_run_replaces_only_the_rows_of_its_scenarios(root):
    lossy, slow = (replace(TOWN, case=f"{name}: time") for name in ("lossy", "slow"))
    publish([replace(slow, ours=9), lossy], "machine A", subjects=["town"], root=root)
    for result, expected in ((replace(slow, partial=True), [slow, lossy]), (lossy, [lossy])):
        publish([result], "machine A", subjects=["town"], root=root)
        assert read_generated(root / PAGE).splitlines()[4:] == [*map(format_row, expected)]


def test_a_failed_case_fails_the_run_and_keeps_its_logs_and_the_other_cases(root, monkeypatch, capsys):
    failed = Result(id="town", case="slow", ours=0, unit="", error="no | block")
    monkeypatch.setitem(bench.SUBJECTS, "town", lambda *_: [failed, TOWN])
    assert bench.main(["--only", "town"], root) == 1
    assert "| `town` | slow | failed | no / block |" in capsys.readouterr().out
    assert read_generated(root / PAGE).endswith(format_row(TOWN))
    assert len(list(root.glob("build/bench-town-*"))) == 1


def test_a_quick_run_publishes_nothing(root, monkeypatch):
    monkeypatch.setitem(bench.SUBJECTS, "town", lambda *_: [TOWN])
    assert bench.main(["--quick", "--only", "town"], root) == 0
    assert {read_generated(root / page) for page in (PAGE, README)} == {""}


def test_a_failed_subject_fails_the_run_and_the_others_are_kept(root, monkeypatch):
    def fail(*_: object) -> list[Result]:
        raise TimeoutError("no block")

    compared = Result(
        id="cometbft",
        case="WebSockets, against bursts: highest rate",
        ours=40,
        theirs=10,
        unit="actions/s",
        peer="peer",
        ratios=[2, 4, 8],
        goal=3,
    )
    monkeypatch.setattr(bench, "SUBJECTS", {"town": fail, "memory": fail, "cometbft": lambda *_: [compared]})
    assert bench.main([], root) == 1
    failed, kept = json.loads((root / "build/bench.json").read_text())
    assert (failed["id"], failed["correct"], failed["ratio"]) == ("town", False, 0)
    assert (kept["correct"], kept["ratio"], kept["iqr"], kept["met"]) == (True, 4, [3, 6], True)
    table = read_generated(root / PAGE)
    assert "`town`" not in table
    assert "| 40 actions/s | 4.00 times the rate of peer (10 actions/s); 3 pairs range from 2.00 to 8.00 |" in table


@pytest.mark.parametrize(("requests", "verdict", "is_met"), [(15, "meets", True), (16, "misses", False)])
def test_a_limit_is_the_highest_figure_that_meets_the_goal(tmp_path, requests, verdict, is_met):
    row = Result(id="fleet", case="requests", ours=requests, unit="a minute", peer="peer", theirs=263, limit=15)
    assert format_row(row).endswith(f"| peer: 263 a minute; {verdict} the goal of at most 15 |")
    write_json([row], "machine", tmp_path / "bench.json")
    assert json.loads((tmp_path / "bench.json").read_text())[0]["met"] is is_met


def test_a_single_ratio_has_no_range(tmp_path):
    row = Result(
        id="fleet", case="edit", ours=3, unit="s", peer="few", theirs=1, ratios=[1 / 3], quantity=LATENCY, goal=0.5
    )
    assert format_row(row).endswith("| 3.00 times the latency of few (1 s); misses the goal of at most 2 |")
    write_json([row], "machine", tmp_path / "bench.json")
    assert json.loads((tmp_path / "bench.json").read_text())[0]["met"] is False


def test_an_unknown_subject_is_refused_with_the_choices(capsys):
    with pytest.raises(SystemExit):
        bench.main(["--only", "town,codec"])
    assert "unknown subject codec; choose from town, memory" in capsys.readouterr().err
