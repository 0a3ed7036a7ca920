"""A parameter takes effect in every file that defines it, with flat files and with a package."""

from __future__ import annotations

import importlib
import json
import sys
import warnings
from pathlib import Path

import pytest

import agentworld
from agentworld.testing import call
from agentworld.world import World
from agentworld_core.errors import InvalidField
from agentworld_supervisor.module_build import build_source
from tests.unit.agentworld.test_parameters import invoke

pytestmark = pytest.mark.slow

TRADING = """from typing import Annotated
from agentworld import on
from {config} import MOST, TAX

@on("shop.sell")
def sell(state, action, count: Annotated[int, range(1, MOST + 1)] = 1):
    return TAX * count
"""
CONFIG = "from typing import Annotated\nTAX: Annotated[int, range(101)] = 10\nMOST = 5\n"


@pytest.fixture(params=["", "market/"], ids=["flat", "package"])
def shop(request, tmp_path, monkeypatch):
    """A script that only imports its rules, whose constants are in a third file."""
    folder = request.param
    (tmp_path / folder).mkdir(exist_ok=True)
    (tmp_path / f"{folder}config.py").write_text(CONFIG)
    (tmp_path / f"{folder}trading.py").write_text(TRADING.format(config=".config" if folder else "config"))
    (tmp_path / "shop.py").write_text(f"import {folder.replace('/', '.')}trading\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    yield tmp_path / "shop.py"
    for name in ("config", "trading", "market", "market.config", "market.trading"):
        sys.modules.pop(name, None)


def tax(world, **payload):
    return world.agent("ada").act("shop.sell", **payload).results["shop"]


def append(script, line):
    script.write_text(f"{script.read_text()}{line}\n")


@pytest.mark.parametrize("mode", [{}, {"fast": True}, {"native": True}], ids=["signed", "fast", "native"])
def test_a_world_and_its_forks_use_the_value(shop, mode):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        world = World([shop], strict=True, TAX=20, **mode)
        fork = world.fork("high", TAX=50)
        others = [World([shop], strict=True, TAX=value, MOST=9, **mode) for value in (30, 40)]
    assert [tax(world), tax(fork), tax(fork.fork("more", MOST=6), count=6)] == [20, 50, 300]
    assert [tax(other, count=9) for other in others] == [270, 360]
    assert others[1].verify()


def test_a_unit_test_uses_the_value_for_one_call(shop):
    sell = importlib.import_module(shop.read_text().split()[1]).sell
    assert [call(sell, {}, {"count": 7}, TAX=2, MOST=7).result, call(sell, {}, {}).result] == [
        14,
        10,
    ]


def test_the_cli_and_a_world_module_build_the_same_code(shop):
    result = invoke("module", "build", shop, "--set", "TAX=20", "--into", shop.parent / "out", "-o", "json")
    files = {
        str(path.relative_to(shop.parent)).replace("/", "."): path.read_bytes() for path in shop.parent.rglob("*.py")
    }
    built = build_source(files, "shop.py", {"TAX": 20})
    assert built.code == Path(json.loads(result.stdout)["module"]).read_bytes()
    assert built.code != build_source(files, "shop.py", {}).code


def test_errors_name_the_file_and_the_known_parameters(shop):
    with pytest.raises(InvalidField, match=r"TAX of (market/)?config\.py: must be"):
        World([shop], TAX=200)
    with pytest.raises(InvalidField, match="set one of TAX, MOST"):
        World([shop], TOLL=1)


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("TAX = 10", None),
        ("from {config} import TAX as BASE; import {config} as settings; TAX = settings.TAX", None),
        ("TAX = 3", r"TAX has another default in shop\.py, and is now set in both files"),
        ("TAX = 2 * 5", r"TAX is set in (market/)?config\.py, but keeps its value in this file"),
    ],
)
def test_a_name_in_two_files_is_never_set_in_one_without_a_word(shop, line, warning):
    append(shop, line.format(config=shop.read_text().split()[1].replace("trading", "config")))
    with pytest.warns(UserWarning, match=warning) if warning else warnings.catch_warnings(action="error"):
        assert tax(World([shop], TAX=50)) == 50


def test_a_value_that_only_the_script_can_take_is_set_there_with_a_warning(shop):
    append(shop, "TAX = 'low'")
    with pytest.warns(UserWarning, match=r"TAX is set in shop\.py, but keeps its value in this file: must be"):
        assert tax(World([shop], TAX="high")) == 10


def test_the_debugger_inherits_the_value(shop):
    world = World([shop], TAX=20)
    tax(world)
    world.export(shop.parent / "world.tar")
    result = invoke("debug", "--from", 1, shop, "--source", shop.parent / "world.tar")
    assert result.exit_code == 0, result.output
    assert "runs with the world's values of TAX" in result.output
