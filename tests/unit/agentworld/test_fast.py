"""The interface of a fast world. test_fast_equivalence.py compares its results with those of the kernel."""

import copy
import gc
import pickle
import sys

import pytest

from agentworld.fast import encoding
from agentworld.fast.chain import _FastRun
from agentworld.world import RuleFailed, RuleFailedWarning, RunDiffers, World
from agentworld_client.errors import ActionNotTaken
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, WrongWorld
from agentworld_core.world.modules.randomness import MAX_COUNTERS
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.quick


SHOP = """
from agentworld import chance, emit, every_beat, on, refuse, remove, rows, start, view

PRICE = 3
start({"beats": 0})
gold, orders = rows("gold"), rows("orders")


@on("shop.earn")
def earn(state, action, amount: int = 1):
    gold[action.actor] = gold.get(action.actor, 0) + amount
    if amount < 0:
        refuse("nobody earns less than nothing")
    emit("shop.earned", to=[action.actor], amount=amount)
    return gold[action.actor] // PRICE


@on("shop.order")
def order(state, action):
    orders.clear()
    orders[action.id] = chance(1_000_000)
    return orders[action.id]


@on("shop.weigh")
def weigh(state, action):
    gold[action.actor] = 1 / action.payload["by"] * float("inf")


@on("shop.quit")
def leave(state, action):
    print("goodbye")
    remove(action.actor)


@on("shop.probe")
def probe(state, action):
    gold[action.actor] = int(hasattr(0.5, "hex"))  # MicroPython lacks this method


@on("shop.count")
def count(state, action):
    return sum(number % 3 for number in range(200_000))


@on("shop.roll.*")
def roll(state, action):
    return chance(1_000_000)


@every_beat()
def tick(state):
    state["beats"] += 1


@view
def see(state, agent):
    return gold.get(agent)
"""


shop = create_script_fixture("shop.py", SHOP)


@pytest.fixture
def world(shop):
    return World(shop, seed=1, fast=True, strict=True)


def test_queries_return_results_events_and_earlier_states(world):
    ada, bob = world.agents(["ada", "bob"])
    receipts = world.step([ada.action("shop.earn", amount=6), bob.action("shop.earn", amount=-1)], ms=2_000)
    assert [(receipt.code, receipt.results) for receipt in receipts] == [("", {"shop": 2}), ("denied", None)]
    assert receipts == tuple(receipts) == receipts[:1] + receipts[1:]
    assert ada.act("shop.earn").results == {"shop": 2}

    assert (world.steps, world.height, world.module_state("shop")) == (1, 4, {"beats": 2})
    assert world.rows("shop", "gold") == {"ada": 7}
    assert [(row["height"], row["value"]) for row in world.history("shop", "gold")] == [(3, 6), (4, 7)]
    assert [row["amount"] for row in world.table("shop.earned")] == [6, 1]
    assert [event.data["amount"] for event in world.events("shop.*", start=4)] == [1]
    assert [event.name for event in world.events(seen_by="bob", start=2)] == ["action.rejected"]
    assert (ada.view()["views"], world.view("ada", 3)["views"]) == ({"shop": 7}, {"shop": 6})


def test_plain_actions_skip_the_kernel(world, monkeypatch):
    ada = world.agent("ada")
    monkeypatch.delattr(_FastRun, "execute_alone")
    receipts = world.step(
        [ada.action("shop.earn", amount=amount) for amount in (1, 1, -1)] + [ada.action("shop.order")]
    )
    assert [receipt.ok for receipt in receipts] == [True, True, False, True]


def test_rule_runs_once_when_the_kernel_finishes_its_action(world, capsys):
    ada = world.agent("ada")
    ada.act("shop.quit")
    assert capsys.readouterr().out == "goodbye\n"
    with pytest.raises(ActionNotTaken, match="left"):
        ada.act("shop.earn")


@pytest.mark.parametrize(("by", "cause"), [(0, "line 27, in weigh: ZeroDivisionError"), (2, "must be finite")])
def test_failure_names_its_cause_and_changes_nothing(world, by, cause):
    ada = world.agent("ada")
    with pytest.raises(RuleFailed, match=cause) as caught:
        world.step([ada.action("shop.earn"), ada.action("shop.weigh", by=by)])
    assert [receipt.ok for receipt in caught.value.receipts] == [True, False]
    assert world.rows("shop", "gold") == {"ada": 1}
    with pytest.warns(RuleFailedWarning, match=cause), pytest.raises(ActionNotTaken):
        world.fork("lenient", strict=False).agent("ada").act("shop.weigh", by=by)


@pytest.mark.parametrize(
    "mistake",
    [
        lambda world: world.agent("Not an id"),
        lambda world: world.agent("ada").action("Not a kind"),
        lambda world: world.agent("ada").action("agent.move", to=[float("nan"), 1]),
        lambda world: world.agent("ada").act("agent.move", to=[0.5, 1]),
        lambda world: world.agent("ada").action("message.send", body="x" * 100_000),
        lambda world: world.agent("ada").act("nobody.listens"),
    ],
)
def test_invalid_input_raises_the_same_error_as_in_a_signed_world(mistake):
    errors = []
    for fast in (True, False):
        with pytest.raises((AgentWorldError, ActionNotTaken)) as caught:
            mistake(World(fast=fast))
        errors.append((caught.type, str(caught.value)))
    assert errors[0] == errors[1]


def test_action_of_another_world_commits_nothing(world):
    ada = world.agent("ada")
    with pytest.raises(WrongWorld):
        world.step([ada.action("shop.earn"), world.fork("other").agent("ada").action("shop.earn")])
    assert (world.height, world.rows("shop", "gold")) == (1, {})


def test_copies_and_forks_are_independent_and_share_their_draws(world):
    world.agent("ada").act("shop.order")
    twins = [copy.copy(world), pickle.loads(pickle.dumps(world)), world.fork("fork"), world]
    draws = [twin.agent("ada").act("shop.order").results["shop"] for twin in twins]
    reseeded = world.fork("reseeded", seed=2)
    others = [one.agent("ada").act("shop.order").results["shop"] for one in (reseeded.fork("next"), reseeded, world)]
    assert len(set(draws)) == 1
    assert others[0] == others[1] != others[2]


@pytest.mark.slow
async def test_connected_agents_and_handles_share_their_nonces(world):
    handle = world.agent("ada")
    async with world.connect(agent="ada") as ada:
        for _ in range(2):
            handle.act("shop.earn")
            await ada.act("shop.earn", amount=10)
        assert (await ada.view())["views"] == {"shop": 22}
        assert [event.data["amount"] for event in world.events("shop.earned")] == [1, 10, 1, 10]
    assert world.verify().actions == 5


@pytest.mark.slow
def test_a_fast_run_continues_with_other_parameters_in_the_kernel_and_from_its_archive(world, tmp_path):
    world.agent("ada").act("shop.earn", amount=5)
    assert world.fork("cheap", PRICE=1).agent("ada").act("shop.earn").results == {"shop": 6}
    signed = world.fork("signed", fast=False)
    assert signed.agent("ada").act("shop.earn").results == {"shop": 2}
    assert signed.verify().state_root == signed.state_root
    world.export(tmp_path / "run.tar")
    future = World.from_source(tmp_path / "run.tar", fast=True)
    assert future.agent("ada").act("shop.earn").results == {"shop": 2}
    assert future.verify().actions == 1


@pytest.mark.slow
def test_step_beyond_the_limits_of_a_block_is_verified(shop):
    world = World(shop, fast=True, strict=True, fuel_limit=10_000_000)
    ada = world.agent("ada")
    receipts = world.step([ada.action("shop.earn") for _ in range(1_500)], ms=1_000)
    assert all(receipt.ok for receipt in receipts)
    assert world.verify().height > world.height == 2


@pytest.mark.slow
def test_agent_with_more_kinds_than_counters_draws_as_in_the_kernel(world):
    ada = world.agent("ada")
    world.step([ada.action(f"shop.roll.k{number}") for number in [*range(MAX_COUNTERS + 2), 0, MAX_COUNTERS]])
    assert world.value("draws/ada")["counters"]["*"] == 3
    assert world.verify().actions == MAX_COUNTERS + 5


def test_each_action_gets_the_budget_of_a_whole_block(world):
    ada = world.agent("ada")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("agentworld.fast.shortcut.Shortcut._route_of", lambda *_: None)
        patch.setattr("agentworld_core.world.modules.execution.STEP_CALLS", 2)
        assert all(receipt.ok for receipt in world.step([ada.action("shop.earn") for _ in range(5)]))


def test_verify_names_the_action_that_differs_and_writes_no_archive(world, tmp_path):
    ada = world.agent("ada")
    world.step([ada.action("shop.probe"), ada.action("shop.earn"), ada.action("shop.probe")])
    with pytest.raises(RunDiffers, match=r"shop\.probe of ada") as caught:
        world.verify(tmp_path / "run.tar")
    assert caught.value.height == 2
    assert not (tmp_path / "run.tar").exists()


def test_verify_explains_that_a_rule_needs_more_fuel(shop):
    world = World(shop, fast=True, fuel_limit=10_000_000)
    world.agent("ada").act("shop.count")
    with pytest.raises(RunDiffers, match=r"(?s)out_of_fuel.*fuel_limit above 10_000_000"):
        world.verify()
    generous = World(shop, fast=True)
    generous.agent("ada").act("shop.count")
    assert generous.verify().actions == 2


def test_verify_compares_the_final_state(world):
    world.agent("ada").act("shop.earn")
    draft = world._chain._draft
    draft.rows["row/shop/gold/ada"] = draft.unsaved_rows["row/shop/gold/ada"] = b"\x09"
    with pytest.raises(RunDiffers, match="row/shop/gold/ada is 9 in this run, but 1 in the kernel"):
        world.verify()


GLANCE = """
from agentworld import on, view

WORK = 0


@on("glance.bid")
def bid(state, action):
    state["bids"] = 1


@view
def see(state, agent):
    return {"bids": state.get("bids", 0) * hasattr(0.5, "hex"), "sum": sum(number % 3 for number in range(WORK))}
"""
glance = create_script_fixture("glance.py", GLANCE)


@pytest.mark.slow
def test_verify_compares_the_final_views(glance):
    world = World(glance, fast=True)
    ada = world.agent("ada")
    assert world.verify().actions == 1
    ada.act("glance.bid")
    with pytest.raises(RunDiffers, match=r"view of ada at \['glance'\]\['bids'\] is 1 .* but 0"):
        world.verify()


@pytest.mark.slow
def test_verify_explains_that_a_view_needs_too_much_fuel(glance):
    world = World(glance, fast=True, fuel_limit=10**10, WORK=200_000)
    assert world.agent("ada").view()["failed_views"] == []
    with pytest.raises(RunDiffers, match=r"(?s)view of ada.*out_of_fuel.*line 14.*fuel_limit above 10_000_000_000"):
        world.verify()
    world.fork("large", fuel_limit=10**11).verify()


def count_objects(world):
    """Count the objects that a world refers to, except for code and what that refers to."""
    seen, queue = set(), [world]
    while queue:
        item = queue.pop()
        if id(item) not in seen and not callable(item) and not isinstance(item, type(sys)):
            seen.add(id(item))
            queue += [*item, *item.values()] if isinstance(item, dict) else gc.get_referents(item)
    return len(seen)


@pytest.mark.slow
@pytest.mark.parametrize("record", [False, True])
def test_memory_grows_only_if_the_run_is_recorded(shop, record, monkeypatch):
    monkeypatch.setattr("agentworld.fast.draft._MIN_CACHED_ROWS", 0)
    world = World(shop, fast=True, record=record)
    agents = world.agents(["ada", "bob", "cy"])

    def run(steps):
        counts = []
        for number in range(steps):
            actions = [agent.action(kind) for agent in agents for kind in ("shop.earn", "shop.order")]
            world.step([*actions, agents[0].action("agent.move", to=[100 * world.height, 0])], ms=2_000)
            # The cache of rows fills and empties several times in 30 steps. A recorded run is largest at its end.
            if number >= steps - (1 if record else 30):
                counts.append(count_objects(world))
        return max(counts)

    growth = -run(30) + run(150)
    assert growth > 1_000 if record else growth < 30
    assert world.rows("shop", "gold")["ada"] == 180


def test_unrecorded_world_keeps_its_last_step(shop):
    world = World(shop, fast=True, record=False)
    ada = world.agent("ada")
    world.step([ada.action("shop.earn")], ms=3_000)
    assert [event.height for event in world.events(["step.beat", "shop.earned"], start=2)] == [2, 3, 4, 4]
    assert len(world.events("shop.earned", start=2, seen_by="ada")) == 1
    assert world.fork("next").rows("shop", "gold") == {"ada": 1}
    for query in (world.events, world.table, world.verify, lambda: world.history("shop", "gold")):
        with pytest.raises(NotAvailable, match="record=True"):
            query()
    with pytest.raises(InvalidField, match="fast=True"):
        World(record=False)


def test_what_needs_signed_blocks_names_the_remedy(world):
    world.agent("ada").act("shop.earn")
    for query in (lambda: world.state_root, world.show):
        with pytest.raises(NotAvailable, match="verify"):
            query()
    with pytest.raises(NotAvailable, match="omit height"):
        world.value("draws/ada", height=1)
    governor = world._agent("dev", world._derive_signer("governance"))
    with pytest.raises(NotAvailable, match="fork"):
        world.step([governor.act("artifact.remove", {})])


def test_interrupted_world_does_not_continue(world, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    ada = world.agent("ada")
    with monkeypatch.context() as patch:
        patch.setattr("builtins.print", interrupt)
        with pytest.raises(KeyboardInterrupt):
            world.step([ada.action("shop.earn"), ada.action("shop.quit")])
    with pytest.raises(NotAvailable, match="interrupted"):
        world.step([])


@pytest.mark.slow
@pytest.mark.parametrize(
    "place", ["import prices\n@on('a.b')\ndef rule(s, a):", "@on('a.b')\ndef rule(s, a):\n import prices"]
)
def test_script_imports_a_local_file(tmp_path, place):
    (tmp_path / "prices.py").write_text("from agentworld import rows\npaid = rows('paid')\n")
    body = " prices.paid['all'] = prices.paid.get('all', 0) + 2\n return prices.paid['all']\n"
    (tmp_path / "till.py").write_text(f"from agentworld import on\n{place}\n{body}")
    ada = World(tmp_path / "till.py", fast=True, strict=True).agent("ada")
    assert [ada.act("a.b").results["till"] for _ in range(2)] == [2, 4]
    assert "prices" not in sys.modules


def test_encoding_leaves_values_that_are_not_plain_data_to_the_kernel():
    writers = (encoding.write_payload, encoding.write_reported, encoding.write_stored)
    assert [repr(encoding.read(write({"bb": (1,), "a": None}))) for write in writers] == [
        "{'a': None, 'bb': [1]}",
        "{'bb': [1], 'a': None}",
        "{'bb': (1,), 'a': None}",
    ]
    deep = 1
    for _ in range(13):
        deep = [deep]
    values = (float("inf"), {1: 2}, 2**64, deep, deep[0], 0.5)
    for write in writers:
        assert [write(value) is None for value in values] == [True] * 4 + [False] * 2
