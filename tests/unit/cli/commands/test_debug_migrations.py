"""``agentworld debug`` across migrations, the edits that a range cannot check, and the deployed source."""

import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from agentworld import migration_runs
from agentworld.debugging import find_changes, rerun, saving
from agentworld.embedded_source import restore_files
from agentworld.modules import ScriptSource, build_module, read_module
from agentworld.world import World
from agentworld_core.messages import genesis_module, manifest_of
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.state_records import read_manifest
from tests.unit.agentworld.test_rule_guides import TESTING
from tests.unit.cli.test_cli import invoke

OLD = """\
from agentworld import every_beat, migration, on, rows, start, view
from books.fees import fee
start({"total": 0})
accounts = rows("accounts")
LIMIT = 5

@on("bank.put")
def put(state, action, n: int):
    if action.actor not in accounts:
        accounts[action.actor] = {"cash": 0}
    accounts[action.actor]["cash"] += n
    state["total"] += n

@on("bank.close")
def close(state, action):
    return fee(LIMIT)

@every_beat(1000)
def audit(state):
    pass

@view
def see(state, agent):
    return state
"""
FEES = "def fee(amount):\n    return amount // 2\n"
RENAMED = OLD.replace("cash", "balance")


def migration(name, body, table="accounts"):
    arguments, parameters = (f", {table}, batch=1", "state, key, row") if table else ("", "state")
    return f'@migration("{name}"{arguments}, in_new_worlds=False)\ndef {name}({parameters}):\n    {body}\n'


RENAME = migration("rename", 'row["balance"] = row.pop("cash")')


def write(source, fees=FEES):
    Path("books").mkdir(exist_ok=True)
    Path("books/fees.py").write_text(fees)
    Path("bank.py").write_text(source)
    return "bank.py"


def deploy(world, source):
    module = read_module(Path(write(source)).resolve())
    governor = world._derive_signer("governance")
    with patch.object(world, "_derive_signer", lambda *_: governor):
        author, approver = world.agents(["author", "approver"])
    changes = {
        "register": [manifest_of(module, "") | {"version": "2.0.0"}],
        "activate": [{"module_id": "bank", "version": "2.0.0"}],
    }
    for piece in split_artifact(module.code):
        author.act("artifact.put", **piece)
    author.act("proposal.create", base=read_manifest(world._chain.state.tree).hash, changes=changes)
    for agent, verb in ((author, "shadow"), (approver, "approve"), (author, "apply")):
        agent.act(f"proposal.{verb}", proposal=1)


@pytest.fixture(scope="module")
def recording(tmp_path_factory):
    """A world with the old rules, and its history after a rename that takes three beats."""
    folder = tmp_path_factory.mktemp("bank")
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.chdir(folder)
        world = World([write(OLD)], fuel_limit=10_000_000)
        agents = [world.agent(name) for name in ("ada", "bob", "cy")]
        *_, early = world.step([agent.action("bank.put", n=7) for agent in (*agents, agents[0])])
        world.export("old.tar")
        deploy(world, RENAMED + RENAME)
        receipts = [world.step(agents[0].action("bank.put", n=1), ms=1000)[0] for _ in range(4)]
        assert [receipt.code for receipt in receipts] == ["denied", "denied", "", ""]
        world.export("new.tar")
    return SimpleNamespace(world=world, early=early, old=folder / "old.tar", new=folder / "new.tar")


@pytest.fixture
def bank(recording, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return recording


def check(archive, source, **files):
    result = invoke("debug", "--from", 1, write(source, **files), "-s", archive, "-ojson")
    assert result.exit_code in (0, 5), result.output
    return SimpleNamespace(exit_code=result.exit_code, **json.loads(result.stdout))


def test_a_correct_rename_passes_as_the_guide_shows(bank):
    result = invoke("debug", "--from", 1, write(RENAMED.replace("return state", "return 0") + RENAME), "-s", bank.old)
    documented = TESTING.partition("$ agentworld debug --from 1 bank.py\n")[2].partition("```")[0]
    assert (result.exit_code, result.stdout) == (0, documented)


@pytest.mark.parametrize(
    "source",
    [
        RENAMED.replace('"] += n\n    state', '"] -= n\n    state'),
        OLD.replace('["cash"] += n', ' = {"cash": accounts[action.actor].get("balance", 0) + n}'),
    ],
    ids=["sign", "old field"],
)
def test_a_wrong_rename_fails(bank, source):
    result = check(bank.old, source + RENAME)
    assert (result.exit_code, result.changed) == (5, 4)


def test_a_row_of_migrations_moves_a_table_its_keys_and_the_state(bank):
    source = OLD.replace('"accounts"', '"wallets"').replace("action.actor", "action.actor.upper()")
    source = source.replace("total", "sum") + migration("sum", 'state["sum"] = state.pop("total")', table="")
    source += migration("nothing", "pass", table="")
    source += migration("copy", "accounts[key.upper()] = row", table='rows("accounts")')
    source += migration("drop", 'del rows("accounts")[key]', table='rows("accounts")')
    result = check(bank.old, source)
    assert (result.exit_code, result.lost_rows) == (0, 0)
    total, nothing, copy, drop = result.migrations
    assert (total["state"]["removed_fields"], nothing["state"], nothing["tables"]) == (["total"], None, {})
    assert (copy["tables"]["wallets"]["added"], drop["tables"]["accounts"]["deleted"]) == (3, 3)


def test_a_migration_that_loses_rows_or_fails_does_not_pass(bank):
    result = check(bank.new, RENAMED + RENAME + migration("tidy", 'if key == "cy": del accounts[key]'))
    assert (result.exit_code, result.changed, result.lost_rows) == (5, 0, 1)
    assert "the calls of bank while the migration rename was under way were not checked" in result.notes
    with pytest.warns(UserWarning, match="delete 1 row of accounts"):
        assert find_changes(bank.world, "bank.py", first=bank.world.height) == []
    failed = invoke("debug", "--from", 1, write(OLD + migration("typo", 'row["csah"]')), "-s", bank.old)
    assert (failed.exit_code, "the migration typo failed" in failed.stderr) == (1, True)


@pytest.mark.parametrize("source", [RENAMED + RENAME, RENAMED], ids=["deployed", "migration deleted"])
def test_the_rules_after_a_deployed_rename_pass_from_the_first_block(bank, source):
    result = check(bank.new, source)
    assert (result.exit_code, result.migrations, result.unchecked) == (0, [], [])
    assert "same as recorded" in invoke("debug", bank.early.action_id, "bank.py", "-s", bank.new).stdout
    assert rerun(bank.world, bank.early, "bank.py").same


def test_a_range_may_start_while_a_deleted_migration_was_under_way(bank):
    without_beats = RENAMED.partition("@every_beat")[0]
    with pytest.warns(UserWarning, match="lost a rule for step.beat"):
        assert find_changes(bank.world, write(without_beats), first=bank.world.height - 2) == []


def test_edited_old_rules_get_the_old_data(bank):
    run = rerun(bank.new, bank.early, write(OLD.replace("    state[", "    print(n)\n    state[")))
    assert (run.same, run.prints, run.notes) == (True, "7\n", ())


def test_edited_code_that_never_ran_is_named(bank):
    source = OLD.replace("LIMIT = 5", "LIMIT = 6").replace("pass", "state.clear()").replace("return state", "return 0")
    source = source.replace('    state["total"] += n', '    state["total"] += +n\n    if n < 0:\n        n = 0')
    result = check(bank.old, source.replace('"total": 0', '"total": 1'), fees=FEES.replace("2", "3"))
    assert [(Path(code["path"]).name, code["name"], code["line"]) for code in result.unchecked] == [
        ("bank.py", "start", 3),
        ("bank.py", "put", 14),
        ("bank.py", "close", 18),
        ("bank.py", "audit", 22),
        ("bank.py", "see", 26),
        ("fees.py", "fee", 2),
    ]
    removed = check(bank.old, OLD.partition('@on("bank.close")')[0]).unchecked
    assert [code["name"] for code in removed] == ["@view", "bank.close", "step.beat"]


def test_a_failure_in_a_package_has_its_traceback(bank):
    write(OLD.replace("+= n\n\n", "+= fee(n)\n\n"), fees=FEES.replace("2", "0"))
    assert "in fee" in rerun(bank.old, bank.early, "bank.py").traceback


def test_computed_names_are_found_in_a_module_that_does_not_list_its_migrations(bank):
    module = read_module(Path(write(RENAMED + RENAME.replace('"rename"', '"re" + "name"'))).resolve())
    released = genesis_module(manifest_of(module, ""), module.code.replace(b'"migrations":', b'"other_keys":'))
    assert not migration_runs.ModuleMigrations(released).declared
    assert list(migration_runs.find_migrations(released).declared) == ["rename"]


def test_the_deployed_source_is_saved_without_overwriting_a_file(bank):
    words = ("debug", bank.early.action_id, "-s", bank.new, "--save-rules", "old")
    assert invoke(*words).stdout == TESTING.partition("--save-rules old\n")[2].partition("```")[0]
    assert (Path("old/bank/bank.py").read_text(), Path("old/bank/books/fees.py").read_text()) == (OLD, FEES)
    assert invoke(*words).exit_code == 0
    result = invoke("debug", *words[2:])
    assert (result.exit_code, "would overwrite" in result.stderr) == (1, True)
    assert Path("old/bank/bank.py").read_text() == OLD


@pytest.mark.parametrize("name", ["../x.py", "/x.py", "C:x.py", "..\\x.py", ".git/x.py", "x.pth", "link/x.py"])
def test_a_module_cannot_choose_where_its_source_is_saved(bank, monkeypatch, name):
    Path("old/bank").mkdir(parents=True)
    Path("old/bank/link").symlink_to(Path.cwd())
    monkeypatch.setattr(saving, "restore_files", lambda _: {"bank.py": b"", name: b""})
    assert invoke("debug", "-s", bank.old, "--save-rules", "old").exit_code == 1
    assert list(Path().glob("*.py")) + list(Path().glob("old/bank/*.py")) == []


def test_rewritten_syntax_is_restored():
    source = b"""\
from dataclasses import dataclass
from typing import TypedDict
from agentworld import *
from market import Order

class Options(TypedDict, total=False):
    size: int

@on("shop.buy")
def buy(state, action, count: int):
    state["all"] = [*state, *[1, *state]], {*state, 2}, {**state, "a": {**state}}, (*state, 1), list[int]()
    return f'{count!r:>{count}} {{of}} {[*state]}', "{}".format(count), Order(1)
"""
    order = b"from dataclasses import dataclass\n@dataclass\nclass Order:\n    size: int\n"
    imports = {"market.__init__": b"from .order import Order\n", "market.order": order}
    assert restore_files(build_module(ScriptSource(Path("My shop.py"), source, imports), native=True).code) == {
        "My shop.py": source,
        "market/__init__.py": imports["market.__init__"],
        "market/order.py": order,
    }
