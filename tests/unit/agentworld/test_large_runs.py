"""With default settings, the kernel verifies the large runs of the fast mode."""

from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from agentworld import verification, world
from agentworld.world import RuleFailed, RunDiffers, World
from agentworld_cli.app import app
from tests.unit.agentworld import large_models
from tests.unit.agentworld.large_models import Model

TABLE_USER = """from agentworld import chance, every_beat, rows

@every_beat()
def step(state):
    tables = rows("a"), rows("b")
    copies = [set(table) for table in tables] if chance(2) == 1 else [set(state.get(name, ())) for name in "ab"]
    for _ in range(300):
        number, key, choice = chance(2) - 1, str(chance(60)), chance(5) - 1
        table, keys = tables[number], copies[number]
        if choice < 2:
            table[key] = choice
            keys.add(key)
        elif choice == 2:
            table.pop(key, None)
            keys.discard(key)
        elif choice == 3:
            assert len(table) == len(keys)
        elif choice == 4:
            assert [key for key, _ in table.range(key, "5")] == sorted(other for other in keys if key <= other < "5")
    state["a"], state["b"] = map(sorted, copies)
"""


def run(folder: Path, model: Model, **options: Any) -> World:
    source, people = model
    (folder / "model.py").write_text(source)
    created = World(folder / "model.py", strict=True, rows={"model.people": people}, **options)
    created.step(ms=1_000)
    return created


def check_archive(path: Path) -> None:
    result = CliRunner().invoke(app, ["verify", "--replay", str(path)])
    assert result.exit_code == 0, result.output


@pytest.fixture
def low_default(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the default fuel limit, because exceeding the real one takes many seconds."""
    for module in (world, verification):
        monkeypatch.setattr(module, "IN_PROCESS_FUEL_LIMIT", 10**7)


@pytest.mark.parametrize(
    ("create", "count"), [(large_models.create_opinions, 1_500), (large_models.create_census, 70_000)]
)
def test_a_run_beyond_the_bounds_of_nodes_verifies(tmp_path, create, count):
    run(tmp_path, create(count), fast=True).verify()


@pytest.mark.long
@pytest.mark.parametrize(
    ("create", "count"),
    [
        (large_models.create_sugarscape, 1_800),
        (large_models.create_census, 100_000),
        (large_models.create_inequality, 3_000),
        (large_models.create_civil_violence, 12_000),
        (large_models.create_births, 12_000),
    ],
)
def test_the_archive_of_a_large_run_replays(tmp_path, create, count):
    run(tmp_path, create(count), fast=True).export(tmp_path / "run.tar")
    check_archive(tmp_path / "run.tar")


@pytest.mark.usefixtures("low_default")
def test_a_fast_run_that_exceeds_the_default_fuel_is_replayed_with_more(tmp_path):
    model = large_models.create_opinions(100)
    with pytest.raises(RuleFailed, match="raise fuel_limit"):
        run(tmp_path, model)
    fast = run(tmp_path, model, fast=True)
    assert fast.verify(tmp_path / "run.tar").state_root == run(tmp_path, model, fuel_limit=10**13).state_root
    check_archive(tmp_path / "run.tar")
    fork = fast.fork("fork")
    fork.step(ms=1_000)
    fork.verify()


@pytest.mark.usefixtures("low_default")
def test_the_fuel_is_also_raised_if_the_rules_of_a_beat_exceed_it_only_together(tmp_path):
    rule = "\n@every_beat()\ndef {0}(state):\n    people['{0}'] = sum(n for n in range(9_000))\n"
    source = "from agentworld import every_beat, rows\npeople = rows('people')" + "".join(map(rule.format, "abcd"))
    run(tmp_path, (source, {}))  # the kernel calls each rule alone, and reports no failure
    run(tmp_path, (source, {}), fast=True).verify()


def test_a_fuel_limit_that_the_program_has_set_is_not_raised(tmp_path):
    with pytest.raises(RunDiffers, match="fuel_limit above 10_000_000"):
        run(tmp_path, large_models.create_opinions(100), fast=True, fuel_limit=10**7).verify()


@pytest.mark.parametrize(
    ("create", "count"), [(large_models.create_births, 2_000), (large_models.create_settlement, 8_000)]
)
def test_reading_a_table_while_it_grows_needs_little_fuel(tmp_path, create, count):
    run(tmp_path, create(count), fuel_limit=500_000_000)


@pytest.mark.parametrize("mode", ["fast", "native"])
def test_lengths_and_ranges_follow_the_changes_of_a_call(tmp_path, mode):
    (tmp_path / "tables.py").write_text(TABLE_USER)
    tables = World(tmp_path / "tables.py", strict=True, fast=mode == "fast", native=mode == "native")
    tables.step(ms=10_000)
    tables.verify()


@pytest.mark.usefixtures("low_default")
def test_a_loop_that_is_endless_only_in_the_kernel_is_reported_with_its_line(tmp_path, shorten):
    shorten(verification, "MIN_STEP_MS", 200)
    shorten(verification, "MAX_SLOWDOWN", 1)
    (tmp_path / "model.py").write_text("""from agentworld import on

@on("model.wait")
def wait(state, action):
    while not hasattr(0.5, "hex"):
        pass
""")
    created = World(tmp_path / "model.py", fast=True)
    created.agent("ada").act("model.wait")
    with pytest.raises(RunDiffers, match=r"(?s)line [56].*fuel_limit above"):
        created.verify()
