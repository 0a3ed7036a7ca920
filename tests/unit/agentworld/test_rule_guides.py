"""Run the examples in the local quick start and in the guides to writing, testing and deploying rules."""

import re
import sys
import textwrap
from pathlib import Path

import pytest

import agentworld
from agentworld.world import World
from agentworld_client.errors import ActionNotTaken

DOCS = Path(__file__).parents[3] / "docs"
QUICK_START = (DOCS / "getting-started/local-quickstart.md").read_text(encoding="utf-8")
WRITING = (DOCS / "guides/writing-rules.md").read_text(encoding="utf-8")
TESTING = (DOCS / "guides/testing-rules.md").read_text(encoding="utf-8")
PRIVATE = (DOCS / "guides/private-state.md").read_text(encoding="utf-8")
DEPLOYING = (DOCS / "guides/deploying-rules.md").read_text(encoding="utf-8")


def example(page, function):
    """Return the only Python code block of the page that defines the function."""
    [block] = [code for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if f"def {function}(" in code]
    return textwrap.dedent(block)


def save(name, *parts):
    path = Path(name)
    path.write_text("\n".join(parts), encoding="utf-8")
    return path


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def lake(tmp_path, monkeypatch):
    """The importable script lake.py."""
    path = save("lake.py", example(QUICK_START, "catch"))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    monkeypatch.delitem(sys.modules, "lake", raising=False)
    yield path
    sys.modules.pop("lake", None)


@pytest.fixture
def town():
    """A world with the rules of the rows example, in which Ada has paid all her gold to Bob."""
    world = World(save("town.py", example(WRITING, "pay")), strict=True)
    for player in world.agents(["ada", "bob"]):
        player.act("town.join")
    world.agent("ada").act("town.pay", to="bob", amount=100)
    return world


def test_quick_start_gives_the_documented_results():
    script = example(QUICK_START, "catch")
    world = World(save("lake.py", script), strict=True)
    assert world.agent("ada").act("lake.fish", fish=3).results == {"lake": 97}
    with pytest.raises(ActionNotTaken) as refused:
        world.agent("ada").act("lake.fish", fish=500)
    assert str(refused.value) in QUICK_START

    edited = world.fork("edited", save("lake.py", script, example(QUICK_START, "restock")))
    assert edited.agent("ada").act("lake.restock").results == {"lake": 147}


@pytest.mark.usefixtures("lake")
@pytest.mark.parametrize("name", re.findall(r"def (test_(?!the_recorded)\w+)", TESTING))  # see test_debug.py
def test_example_test_passes(name):
    namespace = {}
    exec(example(TESTING, name), namespace)
    namespace[name]()


def test_invalid_field_is_refused_with_the_documented_message():
    world = World(save("lake.py", example(QUICK_START, "catch"), example(WRITING, "cast")), strict=True)
    with pytest.raises(ActionNotTaken) as refused:
        world.agent("ada").act("lake.cast", nets=50)
    assert str(refused.value) in WRITING


def test_new_field_is_added_to_the_existing_state(lake):
    world = World(lake, strict=True)
    world.agent("ada").act("lake.fish", fish=3)
    updated = world.fork("updated", save("lake.py", example(QUICK_START, "catch"), example(DEPLOYING, "measure")))
    updated.agent("ada").act("lake.fish", fish=7)
    assert updated.module_state("lake") == {"stock": 90, "sizes": {"ada": 7}}


def test_rows_example_transfers_gold_and_finds_neighbors(town):
    assert town.rows("town", "players") == {"ada": {"gold": 0}, "bob": {"gold": 200}}
    assert town.agent("ada").act("town.look").results == {"town": ["ada", "bob"]}


def test_removal_example_removes_players_and_pays_heirs(town):
    script = save("town.py", example(WRITING, "bequeath"))
    starved = town.fork("starved", script)
    starved.step(ms=1000)
    assert [event.data["reason"] for event in starved.events("agent.left")] == ["starved"]

    inherited = town.fork("inherited", script)
    inherited.agent("bob").act("agent.leave", heir="ada")
    assert inherited.rows("town", "players") == {"ada": {"gold": 200}}


def test_migration_example_converts_the_state_and_rows(town):
    migrated = town.fork("migrated", save("town.py", example(DEPLOYING, "gold_to_coins")))
    migrated.step(ms=1000)
    assert migrated.rows("town", "players") == {"ada": {"coins": 0}, "bob": {"coins": 2000}}
    assert migrated.module_state("town") == {"fee": 200}


def test_dict_is_moved_into_rows_in_batches():
    script = save(
        "town.py",
        "from agentworld import every_beat, rows, start",
        'players = rows("players")',
        'start({"players": {f"p{n}": n for n in range(60)}})',
        example(DEPLOYING, "move"),
    )
    world = World(script, strict=True)
    for remaining in (10, 0):
        world.step(ms=1000)
        assert len(world.module_state("town")["players"]) == remaining
    assert len(world.rows("town", "players")) == 60


def test_deadline_example_closes_the_vote_once_after_a_minute():
    world = World(save("vote.py", example(WRITING, "close_vote")), strict=True)
    world.agent("ada").act("vote.open")
    for ms, closings in ((59_000, 0), (1000, 1), (2000, 1)):
        world.step(ms=ms)
        assert len(world.table("vote.closed")) == closings


def test_card_example_deals_different_cards():
    world = World(save("cards.py", example(WRITING, "deal")), strict=True)
    ada, _ = world.agents(["ada", "bob"])
    ada.act("cards.deal")
    hands = world.module_state("cards")["hands"]
    assert len({*hands["ada"], *hands["bob"]}) == 10


def test_commit_and_reveal_example_accepts_only_the_committed_move(capsys):
    save("duel.py", example(PRIVATE, "reveal"))
    namespace = {}
    exec(example(PRIVATE, "seal"), namespace)
    assert f"# {capsys.readouterr().out}" in PRIVATE
    with pytest.raises(ActionNotTaken, match="not the move that you committed to"):
        namespace["ada"].act("duel.reveal", move="scissors", salt=namespace["adas_salt"])
