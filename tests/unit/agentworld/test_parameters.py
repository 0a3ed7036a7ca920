"""Parameters override a script's constants, with the same result wherever the script is built or run."""

import importlib
import json
import pickle
import re

import numpy as np
import pytest
from typer.testing import CliRunner

from agentworld import Refused
from agentworld.parameters import Typed
from agentworld.testing import call
from agentworld.world import World
from agentworld_cli.app import app
from agentworld_cli.run_description import read_parameters
from agentworld_client.errors import ActionNotTaken
from agentworld_core.errors import InvalidField

RULES = """from typing import Annotated

from agentworld import on

FEE: Annotated[int, range(101)] = 10
MOST = 5
GOODS = [
    "tea",  # from afar
]
NAME = "Ähre"; SHARE = 0.5
OPEN = True
GUEST = None
TWICE = 2 * FEE


@on("shop.buy")
def buy(state, action, count: Annotated[int, range(1, MOST + 1)]):
    return [count, TWICE, GOODS]


@on("shop.fail")
def fail(state, action):
    return 1 // (FEE - 20)
"""
# For tests in which flat files take the same way as a package.
SCRIPT_OR_PACKAGE = pytest.mark.parametrize("layout", ["script", "package"], indirect=True)


@pytest.fixture
def shop(layout):
    layout.rules.write_text(RULES, encoding="utf-8")
    return layout.script


def bought(world, count=1):
    return world.agent("ada").act("shop.buy", count=count).results["shop"]


def invoke(*words):
    return CliRunner().invoke(app, [str(word) for word in words])


@pytest.mark.parametrize("native", [False, True])
def test_parameters_reach_derived_values_forks_and_replays_without_moving_a_line(shop, layout, native):
    world = World([shop], native=native, strict=False, FEE=20, MOST=7, GOODS=("salt",))
    assert bought(world.fork("anew", [shop])) == [1, 40, ["salt"]]
    shop.unlink()
    layout.rules.unlink(missing_ok=True)
    future = pickle.loads(pickle.dumps(world)).fork("dear", FEE=30)
    assert (bought(future, 7), bought(world, 7)) == ([7, 60, ["salt"]], [7, 40, ["salt"]])
    if not native:
        world.export(archive := shop.with_name("shop.tar"))
        result = invoke("verify", "--replay", archive)
        assert (result.exit_code, world.state_root in result.stdout) == (0, True)
    with pytest.raises(ActionNotTaken, match="from 1 to 7, not 8"):
        bought(world, 8)
    with pytest.raises(ActionNotTaken, match=f"line {len(RULES.splitlines())}, in fail"):
        world.agent("ada").act("shop.fail")


@SCRIPT_OR_PACKAGE
def test_parameter_is_set_in_every_script_that_defines_it(shop):
    other = shop.with_name("inn.py")
    other.write_text("from agentworld import on\nFEE = 1\n@on('inn.stay')\ndef stay(state, action):\n    return FEE\n")
    world = World([shop, other], native=True, FEE=20, MOST=7)
    assert (bought(world, 7)[1], world.agent("ada").act("inn.stay").results["inn"]) == (40, 20)


def test_call_sets_parameters_for_one_call_only(shop, layout):
    rule = importlib.import_module(layout.module).buy
    assert call(rule, {}, {"count": 7}, FEE=20, MOST=7).result == [7, 40, ["tea"]]
    assert call(rule, {}, {"count": 5}).result == [5, 20, ["tea"]]
    with pytest.raises(Refused, match="from 1 to 5"):
        call(rule, {}, {"count": 7})
    with pytest.raises(InvalidField, match=rf"^FEES: .* {re.escape(layout.rules.name)}"):
        call(rule, {}, {"count": 1}, FEES=20)


def test_call_uses_its_parameters_in_the_sandbox_comparison(layout):
    layout.rules.write_text(RULES.replace("1 // (FEE - 20)", "sum(1 for _ in range(MOST))"), encoding="utf-8")
    with pytest.raises(AssertionError, match=r"^fail\(\) .*out_of_fuel"):
        call(importlib.import_module(layout.module).fail, {}, MOST=1_000_000)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("TAX", 1),
        ("sead", 1),
        ("FEE", 101),
        ("MOST", "7"),
        ("MOST", True),
        ("MOST", 1.5),
        ("OPEN", 1),
        ("SHARE", float("nan")),
        pytest.param("GOODS", [{"tea"}], id="GOODS-set"),
        ("TWICE", 1),
    ],
)
@SCRIPT_OR_PACKAGE
def test_unknown_parameters_and_invalid_values_are_rejected(shop, name, value, text_snapshot):
    with pytest.raises(InvalidField, match=name) as error:
        World([shop], **{name: value})
    assert str(error.value) == text_snapshot


@pytest.mark.parametrize(
    ("source", "says"),
    [
        (b"FEE = 1\nFEE += 1\n", "line 1: FEE "),
        (b"FEE = 1\nif\n", "line 2: invalid syntax"),
        (b"FEE = '\xff'\n", "UTF-8"),
        (b"def f():\n    FEE = 1\n", "^FEE: .* FEE = "),
    ],
)
@SCRIPT_OR_PACKAGE
def test_script_is_rejected_if_the_override_would_not_take_effect(layout, source, says):
    with pytest.raises(InvalidField, match=says):
        layout.with_parameters(source, {"FEE": 2})


def test_a_world_without_scripts_has_no_parameters(text_snapshot):
    with pytest.raises(InvalidField, match=r"^FEE: ") as caught:
        World(FEE=1)
    assert str(caught.value) == text_snapshot


@pytest.mark.parametrize(
    ("name", "given", "value"),
    [
        ("MOST", np.int64(7), 7),
        ("SHARE", 1, 1.0),
        ("NAME", "'\n\"ü", "'\n\"ü"),
        ("GUEST", {"a": [b"1"]}, {"a": [b"1"]}),
        ("NAME", Typed("12"), "12"),
        ("MOST", Typed("12"), 12),
        ("OPEN", Typed("false"), False),
        ("GOODS", Typed('["a", "b"]'), ["a", "b"]),
        ("GUEST", Typed("ada"), "ada"),
    ],
)
@SCRIPT_OR_PACKAGE
def test_parameter_values_are_converted_and_escaped_correctly(layout, name, given, value):
    source = b"\xef\xbb\xbf" + RULES.partition("@on")[0].replace("\n", "\r\n").encode()
    names = {}
    exec(layout.with_parameters(source, {name: given}), names)
    assert repr(names[name]) == repr(value)


def test_setting_the_default_value_leaves_the_source_unchanged(layout):
    assert layout.with_parameters(b"MOST = 1_000\n", {"MOST": 1000}) == b"MOST = 1_000\n"


@pytest.mark.parametrize("is_edited", [False, True])
@SCRIPT_OR_PACKAGE
def test_compare_reports_differing_parameters_and_whether_the_code_differs_too(shop, layout, is_edited):
    world = World([shop])
    world.export(one := shop.with_name("one.tar"))
    layout.rules.write_text(RULES.replace("count, TWICE", "TWICE, count") if is_edited else RULES, encoding="utf-8")
    world.fork("dear", [shop], FEE=21, SHARE=0.5).export(other := shop.with_name("other.tar"))
    found = json.loads(invoke("compare", other, "--source", one, "-o", "json").stdout)
    assert (found["parameters"], found["only_parameters"]) == ({"shop": {"FEE": ["10", "21"]}}, not is_edited)
    said = " ".join(invoke("compare", other, "--source", one).stdout.split())
    assert re.search(r"shop: FEE .*10 .*world .*21 .*dear", said)
    assert ("only" in said.partition("shop: FEE")[0].split()[-3:]) is not is_edited


@SCRIPT_OR_PACKAGE
def test_cli_builds_the_same_module_as_the_python_api(shop):
    settings = ["--set", "FEE=20", "--set", "MOST=7", "--set", 'GOODS=["salt"]']
    assert invoke("module", "build", shop, *settings).exit_code == 0
    assert World([shop.with_suffix(".wasm")]).state_root == World([shop], FEE=20, MOST=7, GOODS=["salt"]).state_root
    World([shop]).export(archive := shop.with_name("shop.tar"))
    words = ["fork", "--as", "dear", "--source", archive, "--data", shop.parent / "dear", *settings]
    assert invoke(*words, "--module", shop).exit_code == 0
    assert (shop.parent / "dear/origin/shop.wasm").read_bytes() == shop.with_suffix(".wasm").read_bytes()


@pytest.mark.parametrize("has_file", [False, True])
@SCRIPT_OR_PACKAGE
def test_a_fork_of_the_cli_keeps_the_parameters_that_it_does_not_set(shop, has_file):
    World([shop], MOST=7).export(archive := shop.with_name("shop.tar"))
    words = ["fork", "--as", "dear", "--source", archive, "--data", shop.parent / "dear"]
    words += ["--module", shop] if has_file else []
    assert "SHARE: would have no effect" in invoke(*words, "--set", "SHARE=0.1").stderr
    assert invoke(*words, "--set", "FEE=30").exit_code == 0
    forked = (shop.parent / "dear/origin/shop.wasm").read_bytes()
    assert read_parameters(forked).items() >= {"FEE": 30, "MOST": 7}.items()


@pytest.mark.parametrize("command", [["module", "build"], ["dev"]])
@pytest.mark.parametrize(
    ("setting", "says"),
    [("FEE", "NAME=VALUE"), ("TAX=1", "FEE, MOST, GOODS"), ("FEE=much", "from 0 to 100, not 'much'")],
)
@SCRIPT_OR_PACKAGE
def test_cli_rejects_invalid_parameters(shop, command, setting, says):
    result = invoke(*command, shop, "--set", setting)
    assert (result.exit_code, says in result.stderr) == (1, True), result.output
