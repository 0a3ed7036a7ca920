"""``agentworld events``, ``follow`` and ``read_history`` give the same complete answer from every source."""

import asyncio
import csv
import re
import shlex
from pathlib import Path

import pytest

from agentworld.history import read_history
from agentworld.world import BEGINNING_MS, World
from agentworld_cli import history_options
from agentworld_client.audit import event_pages
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField, NotAvailable
from tests import readme
from tests.unit.cli.commands.test_proposal import approve_and_apply, done, gov, node
from tests.unit.cli.commands.test_types import patient, propose
from tests.unit.cli.test_cli import ada, background, invoke, lines, material

__all__ = ["ada", "background", "gov", "material", "node", "patient"]  # fixtures

GUIDE = "docs/operations/auditing.md"
HOUR_MS = 3_600_000
MARKET = """
from agentworld import emit, on, refuse, rows, start

start({"trades": 0})
accounts, notes = rows("accounts"), rows("market")

@on("market.buy")
def buy(state, action, seller: str, price: int):
    if price < 0:
        refuse("no")
    accounts.setdefault(action.actor, {"cash": 500})["cash"] -= price
    accounts.setdefault(seller, {"cash": 500})["cash"] += price
    state["trades"] += 1
    emit("market.traded", price=price)

@on("market.note")
def note(state, action, text: str):
    if text:
        notes["a/b"] = text
    else:
        del notes["a/b"]
    emit("market.noted", action_agent="the notary", action_id=7, height=180)
"""


@pytest.fixture(scope="module")
def market(tmp_path_factory):
    """Return a folder with ``world.tar``, and its world. After the registrations, there is a block every hour."""
    folder = tmp_path_factory.mktemp("market")
    world = create_market(folder)
    world.export(folder / "world.tar")
    return folder, world


def create_market(folder):
    (folder / "market.py").write_text(MARKET)
    world = World([folder / "market.py"], strict=True, rows={"market.accounts": {"ada": {"cash": 500}}})
    ada, bob = world.agent("ada"), world.agent("bob")
    world.step(ada.action("market.buy", seller="bob", price=100), ms=HOUR_MS)
    world.step(
        [bob.action("market.buy", seller="ada", price=108), ada.action("market.buy", seller="bob", price=-1)],
        ms=HOUR_MS,
    )
    world.step([bob.action("market.note", text="hello"), bob.action("market.note", text="")], ms=HOUR_MS)
    return world


@pytest.fixture
def archive(market):
    return market[0] / "world.tar"


def events(source, *words):
    result = invoke("events", "--source", source, *words, "-ojson")
    assert result.exit_code == 0, result.output
    return lines(result)


def test_the_examples_of_the_auditing_guide_run(archive, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(history_options, "unix_ms", lambda: BEGINNING_MS + 25 * HOUR_MS)
    Path("world.tar").symlink_to(archive)
    world = create_market(tmp_path)
    world.step(world.agent("bob").action("market.note", text="a day later"), ms=22 * HOUR_MS)
    world.export("today.tar")

    def run(line):
        command, _, file = line.partition("#")[0].partition(">")
        result = invoke(*shlex.split(command)[1:], "--source", "today.tar" if "yesterday" in line else "world.tar")
        assert result.exit_code == 0, result.output
        if file:
            Path(file.strip()).write_text(result.stdout)
        return result.stdout

    prices, actions, changes = map(run, readme.code_block("Query the history", "sh", page=GUIDE).splitlines())
    assert [row["price"] for row in csv.DictReader(prices.splitlines())] == ["100", "108"]
    assert "action.rejected" in actions
    assert "trades: 1 → 2" in changes
    by_ids = run(f"agentworld diff {next(csv.DictReader(prices.splitlines()))['action_id'][:8]}… HEAD")
    assert by_ids == changes
    ((command, output),) = readme.transcript("Query the history", page=GUIDE)
    assert re.sub("[0-9a-f]{64}", "…", run(command)) == output

    exec(readme.code_block("Use pandas", "python", page=GUIDE), {})
    assert re.search(r"ada +508\nbob +492", capsys.readouterr().out)

    duckdb = pytest.importorskip("duckdb", reason="run `make setup` to install DuckDB")
    for line in readme.code_block("Use SQL", "sh", page=GUIDE).splitlines():
        run(line)
    trades = duckdb.sql(readme.code_block("Use SQL", "sql", page=GUIDE)).select("buyer, price, cash_left")
    assert trades.fetchall() == [("ada", 100, 400), ("bob", 108, 492)]


def test_the_command_the_function_and_the_table_agree(market, archive):
    for kind in ("market.traded", "action.rejected", "market.noted", "agent.*"):
        assert events(archive, kind) == [*read_history(archive, kind)] == market[1].table(kind) != []
    assert events(archive, "market.traded,agent.*") == market[1].table(["market.traded", "agent.*"])
    assert {row["event"] for row in read_history(archive)}.isdisjoint({"step.started", "nonces.used"})


def test_a_field_with_the_name_of_a_new_column_keeps_its_name_and_place(archive):
    header, traded, _, noted, _ = csv.reader(invoke("events", "market.*", "--source", archive).stdout.splitlines())
    released = ["height", "time_ms", "event", "world_height", "price", "height", "action_agent", "action_id"]
    assert header == [*dict.fromkeys(released), "world_action_id", "world_action_agent", "time_utc"]
    assert (noted[0], noted[5:7], noted[8]) == ("180", ["the notary", "7"], "bob")
    assert (traded[5:7], traded[8]) == (["", ""], "ada")
    assert done("debug", traded[7], "--source", archive)["height"] == 3


def test_rows_are_selected_by_any_of_their_names(archive):
    expected = events(archive, "--row", "accounts/bob")
    assert [(row["action_agent"], row["cash"]) for row in expected] == [("ada", 600), ("bob", 492)]
    for words in ("market/accounts/bob", "row/market/accounts/bob", "market.accounts/bob", "bob --table accounts"):
        assert events(archive, "--row", *words.split()) == expected
    assert [row["key"] for row in events(archive, "--table", "accounts", "--agent", "bob")] == ["ada", "bob"]
    notes = [(row["key"], row["deleted"], row.get("value")) for row in events(archive, "--table", "market")]
    assert notes == [("a/b", False, "hello"), ("a/b", True, None)]
    assert [row["height"] for row in events(archive, "--row", "accounts/ada", "--from", 1)] == [3, 4]


def test_times_select_whole_blocks_and_a_missing_zone_is_reported(archive, caplog):
    def heights(*words):
        return sorted({row["height"] for row in events(archive, "market.*", "--agent", "ada", *words)})

    assert heights("--from", "2026-01-01 01:00 UTC") == [3]
    assert heights("--from", "2026-01-01T01:00:00.001Z") == heights("--to", "2025-12-31 UTC") == []
    assert heights("--to", "2026-01-01T02:00+01:00") == [3]
    assert not caplog.text
    assert heights("--from", "2025-12-30") == [3]
    assert "this machine's time zone" in caplog.text
    followed = invoke("follow", "--source", archive, "--from", "2026-01-01T02:00Z", "--to", "2026-01-01T02:00Z").stdout
    assert re.match(r"4 .* at 2026-01-01 02:00:00 UTC\n.*\[action [0-9a-f]{8}… by bob\]", followed)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--to", 6], "blocks after height 5 may be missing"),
        (["--row", "ada"], "TABLE/KEY"),
        (["--agent", ""], "must not be empty"),
        (["market.traded", "--table", "accounts"], "cannot be combined"),
        (["*.traded"], "only as its last character"),
        (["--from", "2026-01-02 UTC", "--to", "2026-01-01 UTC"], "must not be before --from"),
        (["--genesis-hash", "0" * 64], "genesis"),
    ],
)
def test_a_question_without_a_complete_answer_prints_no_rows(archive, words, message):
    result = invoke("events", "--source", archive, *words)
    assert (bool(result.exit_code), result.stdout, message in result.stderr) == (True, "", True), result.output


@pytest.mark.parametrize("name", ["events", "follow"])
@pytest.mark.parametrize(
    ("option", "value"), [("--from", "x"), ("--from", "-1"), ("--to", "1.5"), ("--to", "3/4/2027")]
)
def test_an_unreadable_height_or_time_is_a_usage_error(archive, name, option, value):
    result = invoke(name, "--source", archive, option, value)
    assert (result.exit_code, result.stdout) == (2, "")
    assert f"(invalid_field) {option}:" in result.stderr


def test_the_directory_of_a_node_is_a_source(archive, tmp_path):
    (tmp_path / "log").write_text("the node's log")
    done("import", archive, "--node-data", tmp_path / "data")
    assert events(tmp_path) == events(archive)


def test_an_archive_that_is_cut_off_fails(archive, tmp_path):
    (tmp_path / "cut.tar").write_bytes(archive.read_bytes()[:-20_000])
    result = invoke("events", "--source", tmp_path / "cut.tar")
    assert (bool(result.exit_code), result.stdout) == (True, "")


def test_the_function_names_the_columns_of_all_pages_alike_even_in_a_running_loop(market, archive, monkeypatch):
    async def in_notebook():
        return [*read_history(archive, "market.*")]

    monkeypatch.setattr(event_pages, "PAGE_JOURNAL_BYTES", 1)
    rows = asyncio.run(in_notebook())
    assert rows == market[1].table("market.*")
    assert all(row["world_action_id"] for row in rows)
    with pytest.raises(InvalidField, match=r"world\.table"):
        read_history(market[1])


def test_a_running_world_agrees_with_its_copies_and_shows_what_a_rollback_restored(
    node, gov, ada, tmp_path, monkeypatch
):
    def buy(seller, price):
        done("submit", *ada, "market.buy", f"seller={seller}", f"price={price}")

    approve_and_apply(propose(tmp_path, MARKET, "1.0.0", gov), gov)
    done("submit", *ada, "agent.register", "position=[0, 0]")
    buy("bob", 1)
    approve_and_apply(propose(tmp_path, MARKET, "1.1.0", gov), gov)
    buy("eve", 20)
    approve_and_apply(done("module", "rollback", "harbour", "--reason", "a mistake", *gov)["proposal"], gov)
    done("export", tmp_path / "world.tar")
    url = f"http://127.0.0.1:{node.http_port}"

    changes = lines(invoke("events", "--table", "accounts", "-ojson"))
    restored = [(row["key"], row.get("cash")) for row in changes if row["event"] == "module.rolled_back"]
    assert (len(changes), restored) == (6, [("ada", 499), ("eve", None)])
    for source in (tmp_path / "world.tar", node.config.data_folder):
        for words in (["--table", "accounts"], ["*"], ["--agent", "ada", "--from", changes[2]["time_utc"]]):
            assert events(source, *words) == events(url, *words) != []
        follow = ("follow", "--from", 1, "--no-follow", "--row", "accounts/eve", "-ojson")
        assert lines(invoke(*follow, "--source", source)) == lines(invoke(*follow)) != []

    assert f"set --to to {node.ledger.height}" in invoke("events", "--to", 500).stderr
    assert "add --from" in invoke("follow", "--to", 1).stderr

    assert [*read_history(url, table="accounts")] == changes

    monkeypatch.setattr(GatewayClient, "is_stalled", True)
    for words in (["events"], ["follow", "--from", 1, "--no-follow"]):
        stalled = invoke(*words)
        assert (stalled.exit_code, stalled.stdout) == (3, "")
        assert f"set --to to {node.ledger.height}" in stalled.stderr
    with pytest.raises(NotAvailable, match="stalled"):
        next(read_history(url))
    assert [*read_history(url, table="accounts", to=node.ledger.height)] == changes
