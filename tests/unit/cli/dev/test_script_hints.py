"""Hints derived from the source of a rule script: an example action and a fingerprint of the initial state."""

from pathlib import Path

import pytest

from agentworld_cli.dev.script_hints import find_example_action, initial_state_fingerprint
from agentworld_cli.dev.session import _example_action
from agentworld_supervisor.module_files import read_module

pytestmark = pytest.mark.quick


LAKE = """
from agentworld import every_beat, on, start

FISH = 10_000
start({"stock": FISH})

@every_beat(10)
def grow(state): ...

@on("agent.*")
def seen(state, action): ...

@on("lake.fish")
def fish(state, action):
    wanted, hook = action.payload["fish"], action.payload.get("hook", 1)
    return state["stock"] - action.payload["fish"]
"""


def test_example_action_has_the_fields_that_its_rule_reads():
    assert find_example_action(LAKE) == ("lake.fish", {"fish": 1, "hook": 1})
    typed = 'C = Literal["a", "b"]\n@on("x.y")\ndef f(s, a, c: C, n: Annotated[int, range(5, 9)], more: int = 2): ...'
    assert find_example_action(typed) == ("x.y", {"c": "a", "n": 5})
    assert find_example_action("start({})") is None


def test_fingerprint_changes_with_the_initial_state_but_not_with_formatting():
    assert initial_state_fingerprint(LAKE) == initial_state_fingerprint(
        LAKE.replace('{"stock": FISH}', "\n    {'stock': FISH, }  # much\n")
    )
    assert initial_state_fingerprint(LAKE) == initial_state_fingerprint(LAKE.replace("- action", "+ action"))
    assert initial_state_fingerprint(LAKE) != initial_state_fingerprint(LAKE.replace("10_000", "20_000"))
    assert initial_state_fingerprint(LAKE) != initial_state_fingerprint(
        LAKE.replace('{"stock": FISH}', '{"stock": FISH, "caught": {}}')
    )


def test_long_expression_has_hints_unless_it_exceeds_the_parser_limit():
    long = LAKE.replace("10_000", "+".join(["1"] * 900))
    assert initial_state_fingerprint(long) == initial_state_fingerprint(long + "# more")
    assert initial_state_fingerprint(long) != initial_state_fingerprint(long.replace("1+1", "1+2", 1))
    assert find_example_action(long) == find_example_action(LAKE)
    assert (initial_state_fingerprint(LAKE + "+" * 50_000 + "1"), find_example_action(LAKE + "+" * 50_000 + "1")) == (
        "",
        None,
    )


def test_example_action_of_a_compiled_module_matches_its_description():
    purse = read_module(Path(__file__).parents[4] / "examples" / "modules" / "typescript" / "purse.wasm")
    assert _example_action(purse) == ("purse.pay", '{"to": "text", "amount": 1}')
