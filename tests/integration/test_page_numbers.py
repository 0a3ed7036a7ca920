"""The page's statistics and charts equal those that pandas computes from the rows of ``agentworld events``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
import pytest

from agentworld.history import read_history
from agentworld.world import World
from agentworld_node.api.page import PAGE_DIR
from tests.browser import Chromium, page
from tests.integration.pages import has_all
from tests.prerequisites import needs_nodejs

pytestmark = [pytest.mark.integration, needs_nodejs]

BANK = """from agentworld import emit, on, rows, start

start({"reserve": 5000})
accounts = rows("accounts")


@on("bank.set")
def set_gold(state, action, name: str, gold: float):
    accounts[name] = {"gold": gold, "big": 2**60 + int(gold)}
    state["reserve"] = int(gold)
    emit("bank.paid", gold=gold)


@on("bank.clear")
def clear(state, action, name: str):
    accounts[name] = {"note": "empty"}
    state.pop("reserve", None)


@on("bank.close")
def close(state, action, name: str):
    if name in accounts:
        del accounts[name]
"""
AGENTS = ["ada", "adam", "bob", "eve"]
NAMES = [*AGENTS, "treasury"]
STATISTICS = ["sum", "median", "min", "max"]
GOLD = {"column": "bank accounts gold", "prefix": "row/bank/accounts/"}
LINES = {
    "row": {"key": "row/bank/accounts/ada", "path": ["gold"]},
    "big": {"key": "row/bank/accounts/ada", "path": ["big"]},
    "agent": {**GOLD, "agent": "ada"},
    "state": {"key": "modstate/bank", "path": ["reserve"]},
    "event": {"module": "bank", "series": "paid gold"},
    **{f"table {name}": {**GOLD, "statistic": name, "isOfTable": True} for name in STATISTICS},
    **{f"agents {name}": {**GOLD, "statistic": name} for name in STATISTICS},
}
COMPARED = [100, 200]
LAST_VALUES = (1000.0001, 1000.0004)


def create_columns() -> list[list[Any]]:
    rng = random.Random(7)
    kinds = [
        lambda: rng.randint(-100, 100),
        lambda: rng.uniform(-1, 1) * 10 ** rng.randint(-8, 20),
        lambda: 2**55 + rng.randint(0, 9),
        lambda: None,
    ]
    mixes = [rng.sample(kinds, rng.randint(1, 3)) for _ in range(200)]
    return [[10, 90], *([rng.choice(mix)() for _ in range(rng.randint(1, 30))] for mix in mixes)]


class Bank(NamedTuple):
    url: str
    height: int
    left_at: int
    answers: dict[str, Any]

    def read(self, kind: str | None = None, **question: Any) -> pd.DataFrame:
        """Return the rows of ``agentworld events``. Columns are not converted, which would round large integers."""
        return pd.DataFrame(read_history(self.url, kind, **question), dtype=object)


def run_bank(rules: Path) -> tuple[World, int]:
    """Return a world with more changes than one response holds, and the height at which eve has left it."""
    rng = random.Random(1)
    run = World([rules])
    ada, *_, eve = run.agents(AGENTS)

    def create_action() -> Any:
        kind, name = rng.choices(["set", "clear", "close"], [8, 1, 1])[0], rng.choice(NAMES)
        gold = rng.choice([rng.randint(0, 300), rng.uniform(0, 300)])
        return ada.action(f"bank.{kind}", name=name, **({"gold": gold} if kind == "set" else {}))

    for number in range(300):
        run.step([create_action() for _ in range(rng.randint(1, 3))], ms=1)
        if number == 150:
            run.step([eve.action("agent.leave")], ms=1)
            left_at = run.height
    for gold in LAST_VALUES:
        run.step([ada.action("bank.set", name="ada", gold=gold)], ms=1)
    return run, left_at


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bank]:
    folder = tmp_path_factory.mktemp("bank")
    (folder / "bank.py").write_text(BANK)
    (folder / "package.json").write_text('{"type": "module"}')
    run, left_at = run_bank(folder / "bank.py")
    with contextlib.closing(run.show()) as shown:
        asyncio.run(has_all(shown.url, run))
        gateway, _, token = shown.url.partition("/#token=")
        questions = {"lines": LINES, "columns": create_columns(), "compared": COMPARED}
        result = subprocess.run(
            ["node", Path(__file__).parent / "js/page_numbers.js", shutil.copytree(PAGE_DIR, folder / "page")],
            input=json.dumps({"gateway": gateway, "token": token, "height": run.height, **questions}),
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        yield Bank(shown.url, run.height, left_at, json.loads(result.stdout))


def steps_of(heights: Any, values: Any) -> list[list[Any]]:
    """Return [height, value] for each change of a value. A missing value is None."""
    steps: list[list[Any]] = [[0, None]]
    for height, value in zip(heights, values, strict=True):
        number = None if pd.isna(value) else value
        if number != steps[-1][1]:
            steps.append([height, number])
    return steps[1:]


@pytest.fixture(scope="module")
def balances(bank: Bank) -> pd.DataFrame:
    """The gold of each account after each block."""
    changes = bank.read(table="accounts").drop_duplicates(["height", "key"], keep="last")
    changes["gold"] = changes["gold"].astype(float).fillna(-1)  # a deletion must not be filled with the former value
    table = changes.pivot(index="height", columns="key", values="gold").reindex(range(bank.height + 1)).ffill()
    return table.mask(table < 0)


def test_statistics_of_integers_floats_and_missing_values_equal_those_of_pandas(bank):
    assert bank.answers["stats"][0]["median"] == 50
    for values, stats in zip(create_columns(), bank.answers["stats"], strict=True):
        numbers = pd.Series(values, dtype=object).dropna()
        if numbers.empty:
            assert stats is None
            continue
        assert stats["count"] == numbers.count()
        assert stats["median"] == pytest.approx(numbers.astype(float).median(), rel=1e-15)
        if all(isinstance(number, int) for number in numbers):
            assert [stats["sum"], stats["min"], stats["max"]] == [numbers.sum(), numbers.min(), numbers.max()]
        else:
            expected = numbers.astype(float).agg(["sum", "min", "max"])
            assert [stats[name] for name in expected.index] == pytest.approx(list(expected), rel=1e-12)


@pytest.mark.parametrize(("line", "field"), [("row", "gold"), ("agent", "gold"), ("big", "big")])
def test_chart_of_a_row_has_every_change_and_deletion(bank, line, field):
    changes = bank.read(row="accounts/ada")
    assert changes[field].isna().any()
    assert bank.answers["points"][line] == steps_of(changes["height"], changes[field])


def test_chart_of_the_state_starts_with_its_first_value(bank):
    updates = bank.read("module.state_updated")
    first, *changes = bank.answers["points"]["state"]
    assert first[1] == 5000
    assert changes == steps_of(updates["height"], [state.get("reserve") for state in updates["state"]])


def test_chart_of_an_event_has_every_value(bank):
    events = bank.read("bank.paid")
    assert bank.answers["points"]["event"] == steps_of(events["height"], events["gold"])


@pytest.mark.parametrize("statistic", STATISTICS)
@pytest.mark.parametrize("subject", ["table", "agents"])
def test_chart_of_a_statistic_has_its_value_after_every_block(bank, balances, subject, statistic):
    if subject == "agents":
        balances = balances[AGENTS].copy()
        balances.loc[bank.left_at :, "eve"] = None
    expected = balances.agg(statistic, axis=1).where(balances.count(axis=1) > 0)
    points = dict(bank.answers["points"][f"{subject} {statistic}"])
    drawn = pd.Series(points, dtype=float).reindex(balances.index, method="ffill")
    pd.testing.assert_series_equal(drawn, expected, check_names=False, rtol=1e-12)


def test_comparison_covers_whole_tables(bank, balances):
    (gold,) = (column for column in bank.answers["compared"] if column["id"] == GOLD["column"])
    for height, stats in zip(COMPARED, gold["stats"], strict=True):
        assert stats == pytest.approx(dict(balances.loc[height].agg([*STATISTICS, "count"])), rel=1e-12)


async def test_exact_value_is_one_tap_away_and_a_change_is_never_rounded(bank, tmp_path):
    async with page(tmp_path, Chromium) as seen:
        await seen.open(bank.url)
        await seen.click("#modules td button", "≈1,000")
        await seen.shows("#exact", "1,000.0004", f"{bank.height}")
        await seen.shows("#details .chart:not(.partial)", "last 1,000.0004")
        assert await seen.run("document.querySelector('#details .deletions').getAttribute('d')")
        await seen.click("#close")
        await seen.click("#events button", "1,000.0004")
        await seen.shows("#details .changes", "gold 1,000.0001 → 1,000.0004")
        await seen.open(f"{bank.url.partition('#')[0]}#{bank.height - 1}-{bank.height}")
        await seen.shows("#changes li", "gold 1,000.0001 → 1,000.0004")
        await seen.shows("#outcome", "1,000.0001", "1,000.0004")
        await seen.click("#outcome .rounded")
        await seen.shows("#outcome .rounded > :last-child")
        assert not seen.problems


async def test_recent_chart_has_the_first_value_and_a_sum_opens_its_own_chart(bank, balances, tmp_path):
    async with page(tmp_path, Chromium) as seen:
        await seen.open(bank.url)
        await seen.click("#modules .figures:last-child button")
        await seen.shows("#exact", f"{int(balances.iloc[-1].sum()):,}.")
        await seen.open(f"{bank.url.partition('#')[0]}#50")
        await seen.shows("#modules select", "reserve")
        await seen.put("#modules select", "reserve")
        await seen.run("document.querySelector('#modules select').onchange()")
        await seen.shows("#modules .chart", "high 5,000")
        assert not seen.problems
