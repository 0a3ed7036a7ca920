"""A parameter takes effect in every file that defines it, with flat files and with a package."""

import importlib
import json
import warnings
from pathlib import Path

import pytest

from agentworld.testing import call
from agentworld.world import World
from agentworld_core.errors import InvalidField
from agentworld_supervisor.module_build import build_source
from tests.unit.agentworld.test_parameters import invoke

pytestmark = pytest.mark.parametrize("layout", ["flat", "package"], indirect=True)

TRADING = """from typing import Annotated
from agentworld import on
from {config} import MOST, TAX

@on("shop.sell")
def sell(state, action, count: Annotated[int, range(1, MOST + 1)] = 1):
    return TAX * count
"""
CONFIG = "from typing import Annotated\nTAX: Annotated[int, range(101)] = 10\nMOST = 5\n"


@pytest.fixture
def shop(layout):
    """A script that only imports its rules, whose constants are in a third file."""
    layout.rules.with_name("config.py").write_text(CONFIG)
    layout.rules.write_text(TRADING.format(config=".config" if "." in layout.module else "config"))
    return layout.script


def tax(world, **payload):
    return world.agent("ada").act("shop.sell", **payload).results["shop"]


def append(script, line):
    script.write_text(f"{script.read_text()}{line}\n")


@pytest.mark.parametrize("mode", [{}, {"fast": True}, {"native": True}], ids=["signed", "fast", "native"])
def test_a_world_and_its_forks_use_the_value(shop, mode):
    with warnings.catch_warnings(action="error"):
        world = World([shop], strict=True, TAX=20, **mode)
        fork = world.fork("high", TAX=50)
        others = [World([shop], strict=True, TAX=value, MOST=9, **mode) for value in (30, 40)]
    assert [tax(world), tax(fork), tax(fork.fork("more", MOST=6), count=6)] == [20, 50, 300]
    assert [tax(other, count=9) for other in others] == [270, 360]
    assert others[1].verify()


def test_a_unit_test_uses_the_value_for_one_call(shop, layout):
    sell = importlib.import_module(layout.module).sell
    assert [call(sell, {}, {"count": 7}, TAX=2, MOST=7).result, call(sell, {}, {}).result] == [14, 10]


def test_the_cli_and_a_world_module_build_the_same_code(shop):
    result = invoke("module", "build", shop, "--set", "TAX=20", "--into", shop.parent / "out", "-o", "json")
    files = {
        str(path.relative_to(shop.parent)).replace("/", "."): path.read_bytes() for path in shop.parent.rglob("*.py")
    }
    built = build_source(files, "shop.py", {"TAX": 20})
    assert built.code == Path(json.loads(result.stdout)["module"]).read_bytes()
    assert built.code != build_source(files, "shop.py", {}).code


def test_the_cli_refuses_a_name_with_different_defaults(shop, layout):
    append(layout.rules, "TAX = 3")
    assert "has another default" in invoke("module", "build", shop, "--set", "TAX=20").stderr


def test_errors_name_the_file_and_the_known_parameters(shop):
    with pytest.raises(InvalidField, match=r"TAX of (market/)?config\.py: must be"):
        World([shop], TAX=200)
    with pytest.raises(InvalidField, match="set one of TAX, MOST"):
        World([shop], TOLL=1)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("TAX = 10", None),
        ("from {config} import TAX as BASE; import {config} as settings; TAX = settings.TAX", None),
        ("import {config} as settings; TAX = settings.TAX * 2", "TAX is computed"),
        ("from {config} import TAX as BASE; TAX = BASE", None),
        ("from {config} import TAX; TAX += 1", "this line assigns another value"),
        ("def f():\n    TAX = 3\nclass C:\n    TAX = 3\nC.TAX = 4\nALL = [TAX for TAX in (1, 2)]", None),
        ("class Old:\n    TAX = 3\nTAX = Old.TAX", "keeps its value in this file"),
        *[
            (line, r"TAX is set in (market/)?config\.py, but this line assigns another value")
            for line in ("TAX, TOLL = 3, 4", "TAX = TOLL = 3", "if True:\n    TAX = 3")
        ],
        ("import {config} as settings; settings.TAX = 3", "this line assigns another value"),
        ("TAX = 10; from {config} import MOST as TAX", "this line assigns another value"),
        ("TAX = 3", r"TAX has another default in shop\.py, but would be set in both files"),
        ("TAX = 2 * 5", r"TAX is set in (market/)?config\.py, but keeps its value in this file"),
    ],
)
def test_a_name_in_two_files_is_never_set_in_one_without_a_word(shop, layout, line, error):
    append(shop, line.format(config=layout.module.replace("trading", "config")))
    with pytest.raises(InvalidField, match=error) if error else warnings.catch_warnings(action="error"):
        assert tax(World([shop], fast=True, TAX=50)) == 50


def test_a_value_that_only_the_script_can_take_is_refused(shop):
    append(shop, "TAX = 'low'")
    with pytest.raises(InvalidField, match=r"TAX is set in shop\.py, but keeps its value in this file: must be"):
        World([shop], TAX="high")


def test_an_annotation_uses_the_new_value_of_an_imported_parameter(shop, layout):
    append(layout.rules, "LEAST: Annotated[int, range(MOST)] = 1\n@on('shop.least')\ndef least(s, a): return LEAST")
    World([shop], fast=True, MOST=9, LEAST=8)
    with pytest.raises(InvalidField, match="from 0 to 2, not 4"):
        World([shop], fast=True, MOST=3, LEAST=4)


@pytest.mark.filterwarnings("ignore:.*has another default")
@pytest.mark.parametrize("line", ["", "TAX = 3"])
def test_the_debugger_inherits_the_value(shop, layout, line):
    append(layout.rules, line)
    world = World([shop], strict=False, TAX=20)
    tax(world)
    world.export(shop.parent / "world.tar")
    result = invoke("debug", "--from", 1, shop, "--source", shop.parent / "world.tar")
    assert result.exit_code == 0, result.output
    assert "runs with the world's values of TAX" in result.output
