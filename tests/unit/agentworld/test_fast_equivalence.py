"""Random scripts and random actions give the same results in a fast world and in the kernel.

Set FAST_SEEDS=200 to try more scripts.
"""

import copy
import dataclasses
import pickle
import random
import re

import pytest

from agentworld.modules import ACCEPTS_MISTAKES
from agentworld.world import World
from tests.effort import seeds
from tests.unit.agentworld import global_objects

pytestmark = pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning", "ignore:the event .* delivered")

NAMES = ["ada", "bob", "cy", "dee", "eve"]
MODULES = ("north", "south")
HEADER = """
from collections import Counter
from agentworld import *

start({first})
items, piles, theirs = rows("items"), rows("piles"), rows("items", "{other}")
NAMES = {names}


def key():
    return choice(NAMES + ["é", "a/b"])


@view
def see(state, me):
    return [state.get("n"), items.get(me), len(piles), sorted(theirs)]
"""
# Each statement can use ``state``, the agent ``me``, the number ``n`` and the list ``out``, which an action returns.
ROW_CHANGES = [
    "items[me] = items.get(me, 0) + n",
    "items[key()] = chance(100)",
    "items.pop(key(), None)",
    "piles.setdefault(key(), []).append(n)",
    "piles[me] = [n, (True, [None], b'x'), {'zz': 2**64 - 1, 'b': -2**63}][: chance(4)]",
    "if me in piles: piles[me].reverse()",
]
COMMON = [
    *ROW_CHANGES,
    "out.append([list(row) for row in piles.get(me, []) if type(row) is dict])",
    "out.append([len(items), list(items.items()), list(piles.range('b', limit=2))])",
    "out.append([theirs.get(me), len(theirs), rows('late').get(me)])",
    "rows('late')[me] = n",
    "state['n'] = state.get('n', 0) + n",
    "state.pop('n', None)",
    "state['n'] = state.pop('n', 0); out.append({'zz': (n,), 'b': list(state)})",
    "state[key()] = sample(range(50), 3); out.append(list(state))",
    "out.append([other.id for other in near(0, 0, 3)] + [other.position for other in agents()])",
    "out.append([agent(key()) is None, find_object('lamp') and find_object('lamp').version])",
    "emit('{me}.noted', who=me, n=n)",
    "emit('{me}.whispered', to=[me], n=chance(6))",
    "if n % 2: emit('{me}.rang', who=me, n=n + 1)",
    "if chance(4) == 1: refuse(choice(['no', '', 'é' * 300]))",
]
RARE = [
    "remove(key(), 'bad luck')",
    "1 // 0",
    "items[me] = float('nan')",
    "state['ratio'] = [n / 3, -0.0, float(n)]",
    "piles[key()] = [{1: 2}]",
    "state['bad'] = {n}",
    "state['big'] = 'x' * 70_000",
    "out.append(2**64)",
    "out.append('x' * 5_000)",
    "piles[me] = ['x' * 5_000]",
    "piles[me] = [Counter('aab')]",
    "piles.update({'k%d' % i: [i] for i in range(40)})",
    "piles.clear()",
    "items['k' * 200] = 1",
    "items[n] = 1",
    "items[key()]",
    "theirs[me] = 1",
    "(rows('piles', '{other}').get(me) or []).append(1)",
    "agent(me).position.append(1)",
    "emit('agent.forged'.lower())",
    "[emit('{me}.noted', who=me, n=i) for i in range(65)]",
    "catch_refusal()",
]
CAUGHT_REFUSAL = """

def catch_refusal():
    try:
        refuse("caught")
    except Refused:
        items["after"] = 1
"""
# The decorator, the parameters, and the expressions for ``me`` and ``n``.
OWN_RULES = [
    ("on('{me}.plain')", "state, action", "action.actor", "action.payload['n']"),
    ("on('{me}.typed')", "state, action, n: int = 1", "action.actor", "n"),
    ("on('{me}.any.*')", "state, action", "action.actor", "int(action.id[:2], 16) + len(action.kind)"),
]
OPTIONAL_RULES = [
    ("on('{me}.plain')", "state, action", "action.actor", "2"),
    ("on('both.act')", "state, action", "action.actor", "action.time_ms % 7"),
    ("on('agent.move')", "state, action", "action.actor", "action.payload['to'][0]"),
    ("on('agent.register')", "state, action", "action.actor", "action.payload['position'][0]"),
    ("on('agent.leave')", "state, action", "action.actor", "1"),
    ("on_event('{other}.rang')", "state, event", "event.payload['who']", "event.payload['n']"),
    ("on_event('agent.left')", "state, event", "event.payload['agent_id']", "event.id"),
    ("on_event('message.*')", "state, event", "event.payload['to']", "3"),
    ("every_beat()", "state", "key()", "chance(9)"),
    ("every_beat(2)", "state", "key()", "4"),
]
OBSERVER = ("on_event('action.taken')", "state, event", "event.payload['actor_id']", "1")
MIGRATION = """

@migration("double", items, batch=2)
def double(state, key, row):
    return 2 * row
"""


def create_script(rng, me, other):
    first = rng.choice(["{}", "{'n': 5}"])
    text = HEADER.format(first=first, other=other, names=NAMES) + CAUGHT_REFUSAL
    share = rng.choice([0.1, 0.6])  # a beat or a registration skips the kernel only if the other script ignores it
    rules = OWN_RULES + [rule for rule in OPTIONAL_RULES if rng.random() < share]
    if rng.random() < 0.05:
        rules.append(OBSERVER)
    for number, (decorator, parameters, actor, amount) in enumerate(rules):
        body = rng.choices(ROW_CHANGES if rng.random() < 0.3 else COMMON, k=rng.randint(1, 5))
        for statement in rng.sample(RARE, rng.randint(0, 4)):
            body.insert(rng.randint(0, len(body)), f"if chance(12) == 1: {statement}")
        lines = [f"me, n, out = {actor}, {amount}, []", *body, "return out or None"]
        text += f"\n\n@{decorator}\ndef rule_{number}({parameters}):\n" + "".join(f"    {line}\n" for line in lines)
    return text.replace("{me}", me).replace("{other}", other)


def create_action(rng):
    module, n = rng.choice(MODULES), rng.randrange(6)
    custom = [
        (f"{module}.plain", {"n": n}),
        (f"{module}.typed", rng.choice([{}, {"n": n}])),
        (f"{module}.any.{rng.choice('xyz')}", {}),
    ]
    others = [
        (f"{module}.plain", {}),
        (f"{module}.typed", rng.choice([{"n": "two"}, {"m": 1}])),
        ("both.act", {}),
        ("nobody.listens", {}),
        ("agent.move", {"to": rng.choice([[n, -n], "far"])}),
        ("agent.leave", {}),
        ("agent.register", {"position": [n, 0]}),
        ("message.send", {"to": rng.choice(NAMES), "body": n}),
        (rng.choice(["object.create", "object.update"]), {"object_id": "lamp", "data": n}),
    ]
    return rng.randrange(len(NAMES)), *rng.choice(custom if rng.random() < 0.7 else others)


def without_error_text(value):
    """Return the text of a value without the errors of rules, which CPython and MicroPython word differently."""
    if dataclasses.is_dataclass(value):
        value = dataclasses.asdict(value)
    if isinstance(value, dict):
        hidden = {"rule_failed": ("message", "reason")}.get(str(value.get("code")), ("detail",))
        return {name: without_error_text(item) for name, item in value.items() if name not in hidden}
    return repr(value)


def state_of(world, height=None):
    # A fork's genesis embeds the root of its parent's state. A fast world also keeps no rows for a rollback.
    ignored = rb"world|rowtotal/|was/" + (rb"|nonce/|draws/" if height else b"")
    return {key: data for key, data in world._chain.state_at(height).items() if not re.match(ignored, key)}


def play(rng, fast, kernel, steps):
    for _ in range(steps):
        start, ms = kernel.height + 1, rng.choice([0, 0, 400, 2_500])
        choices = [create_action(rng) for _ in range(rng.randrange(12))]
        if not kernel.height or rng.random() < 0.3:  # the agents that have left come back
            choices[:0] = [(agent, "agent.register", {"position": [agent, 0]}) for agent in range(len(NAMES))]
        if rng.random() < 0.3:  # a new id
            choices.insert(rng.randint(0, len(choices)), (len(NAMES), "agent.register", {"position": [1, 2]}))
        # A repeated action, and one that comes after a later one of its agent, have used nonces.
        order = [*range(len(choices)), *rng.sample(range(len(choices)), min(len(choices), rng.randrange(2)))]
        if rng.random() < 0.1:
            order.reverse()
        results = []
        for world in (fast, kernel):
            handles = [world._create_handle(name) for name in [*NAMES, f"child-{world.name}-{start}"]]
            actions = [handles[agent].action(kind, **payload) for agent, kind, payload in choices]
            receipts = world.step([actions[index] for index in order], ms=ms)
            results.append([*map(without_error_text, [*receipts, *world.events(start=start)])])
        assert results[0] == results[1]
        if rng.random() < 0.2:  # reading the state moves data into the tree, so most steps must do without it
            assert state_of(fast) == state_of(kernel)
            name = rng.choice(NAMES)
            if kernel.value(f"agent/{name}"):
                assert fast.view(name) == kernel.view(name)
        if rng.random() < 0.05:
            fast = copy.copy(fast) if rng.random() < 0.5 else pickle.loads(pickle.dumps(fast))
    assert state_of(fast) == state_of(kernel)
    for height in rng.sample(range(1, kernel.height), 3):
        assert state_of(fast, height) == state_of(kernel, height)
    return fast


@pytest.mark.filterwarnings("ignore:.*(never fires|looks like)")  # the scripts are random
@pytest.mark.filterwarnings("ignore:no module handles the action")  # the kernel must refuse these in both modes
@pytest.mark.parametrize("seed", seeds("FAST_SEEDS", 40, few=0, some=3))
def test_random_scripts_and_actions_give_the_same_results_as_in_the_kernel(tmp_path, seed):
    rng = random.Random(seed)
    paths = [tmp_path / f"{module}.py" for module in MODULES]
    for path, other in zip(paths, reversed(MODULES), strict=True):
        path.write_text(create_script(rng, path.stem, other))
    # A fast world has no fuel, so the kernel must have enough. Both scripts together may not fit into one genesis.
    first = World(paths[0], seed=seed, fuel_limit=1_000_000_000, strict=False)
    fast, kernel = first.fork("both", paths[1], fast=True), first.fork("both", paths[1])
    fast = play(rng, fast, kernel, 60)
    assert fast.verify().state_root == kernel.state_root

    changed = []
    if seed % 2:
        paths[0].write_text(paths[0].read_text() + MIGRATION)
        changed = paths[:1]
    play(rng, fast.fork("next", changed), kernel.fork("next", changed), 20).verify()


def write_cases(directory, cases):
    (directory / "shared.py").write_text(global_objects.SHARED)
    (directory / "case.py").write_text(global_objects.create_script(cases))
    return directory / "case.py"


@pytest.mark.parametrize("path", ["shortcut", "kernel", "iterator"])
def test_changes_of_global_objects_give_the_same_results_as_in_the_kernel(tmp_path, monkeypatch, path):
    # An iterator makes the whole script run again for each call, which would hide a fault in the other cases.
    cases = {name: case for name, case in global_objects.CASES.items() if (name == "iterator") == (path == "iterator")}
    script, results = write_cases(tmp_path, cases.values()), []
    if path == "kernel":
        monkeypatch.setattr("agentworld.fast.shortcut.Shortcut._route_of", lambda *_: None)
    for fast in (False, True):
        with ACCEPTS_MISTAKES.set(True):
            world = World(script, seed=1, strict=True, fast=fast)
        agents = [*world.agents(["ada", "bob"])] * 2
        results.append({})
        for number, name in enumerate(cases):
            receipts = world.step([agent.action(f"case.n{number}", n=n) for n, agent in enumerate(agents)])
            results[-1][name] = [(receipt.ok, receipt.results) for receipt in receipts]
    assert results[0] == results[1]
    assert [script.is_resident for script in world._chain.state.sandbox.scripts.values()] == [path != "iterator"]


def test_a_pure_function_runs_once_for_all_calls(tmp_path, capsys):
    functions = [
        "T$ = [[1]]\n@functools.cache\ndef f$(k):\n print($)\n return [k + x[0] for x in T$]",
        "a$ = {}\ndef f$(k):\n if k not in a$:\n  print($)\n  a$[k] = k\n return a$[k]",
        "a$ = {}\ndef f$(k):\n if k in a$:\n  return a$[k]\n print($)\n a$[k] = k\n return k",
        "a$ = {}\ndef f$(k):\n v = a$.get(k)\n if v is None:\n  print($)\n  v = a$[k] = k\n return v",
        "a$ = {}\ndef f$(k):\n v = a$.get(k)\n if v is not None:\n  return v\n print($)\n a$[k] = v = k\n return v",
        "@functools.cache\ndef g$(p):\n print($)\n return p\ndef f$(k):\n return g$((k, 0.5))",
    ]
    world = World(write_cases(tmp_path, [f"{text}\n--\nreturn f$(n)" for text in functions]), strict=True, fast=True)
    world.step([world.agent("ada").action(f"case.n{number}", n=1) for number in [*range(6)] * 2])
    assert capsys.readouterr().out.split() == [*"012345"]


def test_a_large_table_is_named_if_each_call_must_restore_it(tmp_path, caplog):
    uses = ["a$[n]", "bisect.bisect(a$, n)", "(lambda items: items[n])(a$)"]
    World(write_cases(tmp_path, [f"import bisect\na$ = [1] * 6000\n--\nreturn {use}" for use in uses]), fast=True)
    [message] = caplog.messages
    assert message.startswith("case.py: a2 slows down this fast world")


def test_an_expression_that_is_too_deep_for_the_checks_still_runs(tmp_path):
    total = "+".join(["k"] * 350)
    case = f"a = {{}}\ndef f(k):\n if k not in a and {total}:\n  a[k] = k\n return a[k]\n--\nreturn f(n)"
    world = World(write_cases(tmp_path, [case]), strict=True, fast=True)
    assert world.step([world.agent("ada").action("case.n0", n=1)])[0].ok
