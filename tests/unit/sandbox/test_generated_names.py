"""The names that the build generates cannot meet a script's own, and the build reports all unknown names at once."""

import ast

import pytest

from agentworld.embedded_source import restore_files
from agentworld.world import RuleFailed, World
from agentworld_core.errors import InvalidField
from agentworld_sandbox.scripts import build_script

OWN_HELPERS = """\
from typing import TypedDict, cast
from agentworld import on

class Row(TypedDict, total=False):
    age: int

class Mixin:
    pass

class _Star(Mixin, object):
    def __init__(self, items=()):
        self.items = "mine"

def _Rest():
    return "rest"

def _spread(prices):
    return [min(prices), max(prices)]

def _merge(old):
    return {**old, _Rest(): 1}

def _typed(value):
    return "typed"

@on("book.quote")
def quote(state, action):
    prices = cast(list[int], [98, 101])
    text = f"{prices} {prices.pop()} " + ("{}{}".format((prices), (prices.pop())))
    return [[*range(2), 100], _spread((3, 1)), _merge({"a": 2}), _Star(1).items, (_typed(1)), sorted({*text[:2]}), text]
"""


def test_helpers_of_any_name_keep_their_meaning(tmp_path):
    (tmp_path / "book.py").write_text(OWN_HELPERS)
    result = World([tmp_path / "book.py"]).agent("ada").act("book.quote").results["book"]
    assert result == [[0, 1, 100], [1, 3], {"a": 2, "rest": 1}, "mine", "typed", ["9", "["], "[98, 101] 101 []98"]


def test_restoring_undoes_only_what_the_build_has_done():
    restored = restore_files(build_script("book.py", OWN_HELPERS.encode())[0])["book.py"]
    assert ast.dump(ast.parse(restored)) == ast.dump(ast.parse(OWN_HELPERS))


def errors_of(source, **files):
    with pytest.raises(InvalidField) as raised:
        build_script("x.py", source.encode(), beside={key: text.encode() for key, text in files.items()})
    return str(raised.value).splitlines()


@pytest.mark.parametrize(
    "line", ["_agentworld_spread = 1", "def f(_agentworld_f): pass", "import math as _agentworld_x"]
)
def test_the_reserved_prefix_is_refused(line):
    assert errors_of(line) == [
        'File "x.py", line 1: names that start with _agentworld_ are reserved for the build; choose another name'
    ]


def test_all_unsupported_names_of_all_files_are_reported_at_once():
    source = "import logging, model\nfrom typing import get_args\nimport math\nid(math.fma)\nfoo, bar, foo\n"
    errors = errors_of(source, model="import re\nbaz\n")
    expected = ["id()", "foo is", "bar is", "typing.get_args", "math.fma", "baz is", "import logging", "import re"]
    assert len(errors) == len(expected)
    assert all(word in error for word, error in zip(expected, errors, strict=True)), errors


def test_a_missing_local_name_or_a_wrong_signature_hides_no_other_error():
    source = "from model import gone, lost\nfrom agentworld import every_beat, view\n"
    source += "@every_beat()\ndef grow():\n    id(foo)\n@view\ndef see():\n    pass\n"
    errors = errors_of(source, model="A = 1\n")
    expected = ["grow() is called", "id()", "model has no gone", "model has no lost", "a view takes", "foo is"]
    assert len(errors) == len(expected), errors
    assert all(word in error for word, error in zip(expected, errors, strict=True)), errors


def test_the_number_of_errors_is_bounded():
    errors = errors_of("\n".join(f"name_{number}" for number in range(40)))
    assert (len(errors), errors[-1]) == (17, "further errors are not shown")


@pytest.mark.parametrize("items", ["(a as x, a as y)", "(a as x)", "(\n    a,\n    a,\n)", "(a as x, a)"])
def test_parentheses_around_the_items_of_with_get_a_remedy(items):
    (error,) = errors_of(f"a = 1\nwith {items}:\n    pass\n")
    assert error.startswith('File "x.py", line 2: rules cannot put parentheses around the items of with; remove them')


def test_other_parentheses_in_with_are_accepted():
    body = "".join(f"    with {items}: pass\n" for items in ("(a) as x, (a)", "a as (x, y)", "a(1, ')'), (a)", "(a)"))
    build_script("x.py", f"from agentworld import on\n@on('a.b')\ndef f(state, a):\n{body}".encode())


def test_except_exception_does_not_hide_a_deep_recursion(tmp_path):
    (tmp_path / "maze.py").write_text(
        "from agentworld import on\n"
        "def walk(left):\n    return left and walk(left - 1)\n"
        "@on('maze.search')\ndef search(state, action):\n"
        "    try:\n        return walk(400)\n    except Exception:\n        return 'fallback'\n"
    )
    with pytest.raises(RuleFailed, match="maximum recursion depth"):
        World([tmp_path / "maze.py"], strict=True).agent("ada").act("maze.search")
