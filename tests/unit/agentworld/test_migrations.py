"""A migration runs once, and holds back the module's actions and beat rules until it has finished."""

import functools

import pytest

from agentworld import testing
from agentworld.testing import call
from agentworld.world import RuleFailed, World
from agentworld_cli.dev.leftovers import find_unused_tables
from agentworld_client.errors import ActionNotTaken
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_sandbox.scripts import build_script
from agentworld_supervisor.module_files import ModuleFile
from tests.unit.agentworld.scripts import import_script

OLD = """\
from agentworld import on, rows, start

start({"queue": [1, 2, 3], "beats": 0})
accounts = rows("accounts")

@on("bank.open")
def open_accounts(state, action, children: list[int]):
    for number, count in enumerate(children):
        accounts[f"a{number}"] = {"gold": 60, "children": count}
"""
NEW = """\
from agentworld import every_beat, migration, on, on_event, rows, start

start({"queue": [], "beats": 0})
accounts = rows("accounts")

def per_child(account):
    return account["coins"] // account["children"]

@migration("rename-gold", accounts, batch=2)
def rename(state, key, account):
    account["coins"] = account.pop("gold")
    return {**account, "share": per_child(account)}

@migration("sum-queue")
def sum_queue(state):
    state["sum"] = state.get("sum", 0) + sum(state["queue"][:2])
    del state["queue"][:2]
    return len(state["queue"]) > 0

@on("bank.read")
def read(state, action):
    return [account["share"] for account in accounts.values()] + [state["sum"]]

@every_beat()
def count(state):
    state["beats"] += 1

@on_event("step.beat")
def note_beat(state, event):
    state["noted"] = True

@on_event("agent.moved")
def repair(state, event):
    accounts["a3"]["children"] = 1
"""


@pytest.fixture
def scripts(save_script):
    return [save_script("bank.py", source) for source in (OLD, NEW)]


@pytest.fixture(params=[False, True], ids=["sandbox", "native"])
def native(request):
    return request.param


def upgrade(scripts, children, *, native):
    old = World(scripts[0], native=native, strict=True, fuel_limit=10_000_000)
    old.agent("ada").act("bank.open", children=children)
    return old.fork("new", scripts[1])


def test_actions_and_beat_rules_wait_until_all_migrations_have_finished(scripts, native):
    world = upgrade(scripts, [1, 2, 3, 4, 5], native=native)
    for pending in ("rename-gold is in progress and", "at row 'a2'", "at row 'a4'", "sum-queue is in progress"):
        with pytest.raises(ActionNotTaken, match=pending):
            world.agent("ada").act("bank.read")
        world.step(ms=1000)
    assert world.module_state("bank")["beats"] == 0
    assert "noted" not in world.module_state("bank")
    world.step(ms=3000)
    assert world.agent("ada").act("bank.read").results == {"bank": [60, 30, 20, 15, 12, 6]}
    assert world.module_state("bank")["beats"] == 3
    assert world.module_state("bank")["noted"]


def test_new_world_does_not_wait_for_migrations(scripts, native):
    world = World(scripts[1], native=native, strict=True, fuel_limit=10_000_000)
    assert world.agent("ada").act("bank.read").results == {"bank": [0]}
    world.step(ms=2000)
    assert world.module_state("bank")["beats"] == 2


def test_a_bad_row_is_named_and_the_migration_continues_after_its_repair(scripts, native):
    world = upgrade(scripts, [1, 2, 3, 0, 5], native=native)
    with pytest.raises(RuleFailed) as caught:
        world.step(ms=2000)
    (failure,) = caught.value.failures
    assert failure.detail.startswith('File "bank.py", line 7, in per_child: ZeroDivisionError')
    assert failure.detail.endswith("(called from bank.py:12 in rename; while migrating rows('accounts')['a3'])")
    with pytest.raises(ActionNotTaken, match="at row 'a2'"):
        world.agent("ada").act("bank.read")
    world.agent("ada").act("agent.move", to=[1, 1])
    world.step(ms=4000)
    assert world.agent("ada").act("bank.read").results == {"bank": [60, 30, 20, 60, 12, 6]}


async def test_dev_does_not_report_the_migration_progress_table_as_unused():
    class Client:
        async def state_entries(self, prefix):
            return [{"key": prefix + table, "value": {"count": 1}} for table in ("_migrations", "accounts", "loans")]

    assert await find_unused_tables(Client(), ModuleFile(*build_script("bank.py", NEW.encode()))) == {"loans": 1}


def test_invalid_migrations_are_rejected_at_build_time():
    for old, new, message in (
        ('"sum-queue"', '"rename-gold"', "two migrations have the name rename-gold"),
        ("state, key, account", "state", r"write def rename\(state, key, row\)"),
        ("accounts, batch=2", '"accounts"', "pass the table itself"),
        ("batch=2", "batch=0", "1 or more"),
        ('@migration("sum-queue")', "@migration", "name the migration"),
    ):
        with pytest.raises(InvalidField, match=message):
            build_script("bank.py", NEW.replace(old, new).encode())


def test_call_runs_one_migration_to_completion(scripts, monkeypatch):
    bank = import_script(scripts[1], monkeypatch)
    accounts = {name: {"gold": 60, "children": 2} for name in "abcde"}
    answer = call(bank["rename"], {"queue": [1]}, rows={"accounts": accounts})
    assert answer.rows == {"accounts": {name: {"coins": 60, "children": 2, "share": 30} for name in "abcde"}}
    assert answer.state == {"queue": [1]}
    assert call(bank["sum_queue"], {"queue": [1, 2, 3]}).state == {"queue": [], "sum": 6}


def test_call_sets_parameters_of_a_migration_and_compares_it_with_a_world(save_script, monkeypatch):
    source = """\
from agentworld import migration

RATE = 1

@migration("rate")
def rate(state):
    state["rate"] = RATE

@migration("slow")
def slow(state):
    state["sum"] = sum(number % 7 for number in range(300_000))

@migration("endless")
def endless(state):
    return True
"""
    bank = import_script(save_script("bank.py", source), monkeypatch)
    assert call(bank["rate"], {}, RATE=3).state == {"rate": 3}
    with pytest.raises(AssertionError, match=r"^slow\(\) .*out_of_fuel"):
        call(bank["slow"], {})
    monkeypatch.setattr(testing, "MAX_MIGRATION_CALLS", 3)
    with pytest.raises(AssertionError, match=r"endless .* 3 calls"):
        call(bank["endless"], {})


SHOP = """\
from agentworld import migration, on, rows, start, view
items = rows("items")
{migrations}
start({start})

@on("shop.add")
def add(state, action):
    items["hat"] = 3

@on("shop.read")
def read(state, action):
    return [state, items.copy()]

@view
def see(state, agent):
    return state
"""
CENTS = """\
@migration("fee", in_new_worlds=False)
def fee(state):
    state["fee"] *= 100

@migration("prices", items, in_new_worlds=False)
def prices(state, key, price):
    return price * 100
"""
UNMARKED = """\
@migration("color", items)
def color(state, key, item):
    item["color"] = "red"

@migration("cents", items)
def cents(state, key, item):
    item["price"] *= 100
"""
RENAME = '@migration("toll", in_new_worlds=False)\ndef toll(state):\n    state["toll"] = state.pop("fee")\n'


@pytest.fixture
def shop(save_script):
    return lambda start, migrations="": save_script("shop.py", SHOP.format(start=start, migrations=migrations))


def read_shop(world):
    world.step(ms=2000)
    return world.agent("ada").act("shop.read").results["shop"]


@pytest.mark.parametrize("mode", [{}, {"native": True}, {"fast": True}], ids=["sandbox", "native", "fast"])
def test_only_old_data_is_converted_by_migrations_that_new_worlds_skip(shop, mode):
    create = functools.partial(World, strict=True, **mode)
    cents, renamed = shop('{"fee": 200}', CENTS), shop('{"toll": 200}', CENTS + RENAME)
    new = create(cents)
    assert new.module_state("shop") == {"fee": 200}
    assert read_shop(new.fork("never-called", renamed)) == [{"toll": 200}, {}]
    assert "skipped" not in str(new.view(new.agent("ada")))
    new.agent("ada").act("shop.add")
    assert read_shop(new) == [{"fee": 200}, {"hat": 3}]
    assert read_shop(new.fork("called", renamed)) == [{"toll": 200}, {"hat": 3}]
    assert read_shop(create(cents, rows={"shop.items": {"hat": 300}})) == [{"fee": 200}, {"hat": 300}]

    unwritten = create(shop('{"fee": 200}'))  # its state equals the new start by chance
    assert read_shop(unwritten.fork("one", cents)) == [{"fee": 20000}, {}]
    assert read_shop(unwritten.fork("two", renamed)) == [{"toll": 20000}, {}]
    only_rows = create(shop("{}"))
    only_rows.agent("ada").act("shop.add")
    assert read_shop(only_rows.fork("rows", cents)) == [{"fee": 200}, {"hat": 300}]


@pytest.mark.parametrize("mode", [{}, {"fast": True}], ids=["sandbox", "fast"])
def test_a_migration_that_would_damage_the_initial_rows_is_an_error(shop, mode):
    create = functools.partial(World, shop('{"fee": 200}', UNMARKED), **mode)
    harmless = {f"a{number}": {"price": 0} for number in range(60)}
    create(rows={"shop.items": harmless})
    with pytest.raises(AgentWorldError, match=r"cents .*\['hat'\]\['price'\] from 3 to 300.*in_new_worlds=False"):
        create(rows={"shop.items": harmless | {"hat": {"price": 3}}})
    with pytest.raises(AgentWorldError, match=r"cents of shop .*fails.*KeyError"):
        create(rows={"shop.items": {"hat": {"cents": 300}}})


def test_a_script_without_a_state_converts_old_rows_in_a_plain_migration(shop):
    new = shop("{}", '@migration("cap", in_new_worlds=False)\ndef cap(state):\n    items["cap"] = items.pop("hat")')
    assert read_shop(World(new, native=True, strict=True)) == [{}, {}]
    old = World(shop("{}"), native=True, strict=True, rows={"shop.items": {"hat": 3}})
    assert read_shop(old.fork("new", new)) == [{}, {"cap": 3}]


def test_call_runs_a_migration_that_new_worlds_skip(shop, monkeypatch):
    script = import_script(shop('{"fee": 200}', CENTS), monkeypatch)
    assert call(script["fee"], {"fee": 200}).state == {"fee": 20000}


def test_in_new_worlds_is_rejected_where_it_cannot_work():
    for start, migrations in (([200], CENTS), ({}, CENTS.replace("False", '"no"'))):
        with pytest.raises(InvalidField, match="in_new_worlds"):
            build_script("shop.py", SHOP.format(start=start, migrations=migrations).encode())


def test_a_view_sees_both_shapes_during_a_migration(scripts, tmp_path):
    (tmp_path / "bank.py").write_text(f"""from agentworld import view
{NEW}
@view
def see(state, agent):
    return ["coins" in account for account in accounts.values()]
""")
    world = upgrade([scripts[0], tmp_path / "bank.py"], [1, 2, 3], native=False)
    world.step(ms=1000)
    assert "[True, True, False]" in str(world.view("ada"))
