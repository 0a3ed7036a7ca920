"""A new script or parameter takes effect and changes nothing else, or it is refused."""

import pytest

from agentworld.parameter_reach import can_reach
from agentworld.views import cached_description
from agentworld.world import World
from agentworld_core.errors import InvalidField

pytestmark = pytest.mark.quick


SHOP = '''"""A shop."""
from agentworld import on, start
from prices import HANDLING

TAX = 0
STOCK = 5
start({"stock": STOCK})


@on("shop.terms")
def terms(state, action, amount: int = 1):
    """Return the terms."""
    return [TAX, HANDLING]
'''


@pytest.fixture
def shop(tmp_path):
    (tmp_path / "prices.py").write_text("HANDLING = 1\n")
    (tmp_path / "shop.py").write_text(SHOP)
    return tmp_path / "shop.py"


@pytest.fixture
def archive(shop, tmp_path):
    world = World(shop, HANDLING=7)
    world.agent("ada")
    world.export(tmp_path / "shop.tar")
    return tmp_path / "shop.tar"


def terms(world):
    return world.agent("ada").act("shop.terms").results["shop"]


@pytest.mark.slow
@pytest.mark.parametrize("fast", [False, True])
def test_a_script_inherits_the_parameters_of_the_module_that_it_replaces(shop, archive, fast):
    assert terms(World(shop, fast=fast, HANDLING=7).fork("other", [shop], TAX=20)) == [20, 7]
    assert terms(World.from_source(archive, [shop], fast=fast).fork("other", TAX=20)) == [20, 7]
    assert terms(World.from_source(archive, [shop], fast=fast, TAX=20).fork("other", [shop])) == [20, 7]


@pytest.mark.slow
def test_a_given_value_and_an_edited_default_replace_an_inherited_one(shop, archive):
    assert terms(World.from_source(archive, [shop], HANDLING=1)) == [0, 1]
    shop.with_name("prices.py").write_text("HANDLING = 3\n")
    assert terms(World.from_source(archive, [shop])) == [0, 3]


@pytest.mark.slow
def test_an_inherited_value_that_no_longer_fits_is_an_error(shop, archive):
    shop.with_name("prices.py").write_text("from typing import Annotated\nHANDLING: Annotated[int, range(5)] = 1\n")
    with pytest.raises(InvalidField, match="HANDLING"):
        World.from_source(archive, [shop])


@pytest.mark.slow
def test_a_parameter_can_be_set_without_the_file_and_its_source_stays_in_the_sandbox(shop, archive):
    taxed = World.from_source(archive, fast=True, TAX=20)
    assert terms(taxed) == [20, 7]
    assert not taxed._scripts, "the source of an archive must not run with the rights of this program"
    assert terms(taxed.fork("again", HANDLING=9)) == [20, 9]
    assert terms(taxed.fork("with-file", [shop])) == [20, 7]
    restored, built = (cached_description(w._chain.state.tree)["modules"]["shop"] for w in (taxed, World(shop)))
    assert [restored[key] for key in ("about", "actions")] == [built[key] for key in ("about", "actions")]


@pytest.mark.slow
def test_a_parameter_of_the_start_is_refused_in_a_fork_unless_the_module_is_new(shop, archive):
    with pytest.raises(InvalidField, match="STOCK: would have no effect"):
        World.from_source(archive, STOCK=9)
    assert terms(World(shop, STOCK=9).fork("other", STOCK=9, TAX=20)) == [20, 1]
    assert World().fork("other", [shop], STOCK=9).module_state("shop") == {"stock": 9}
    with pytest.warns(UserWarning, match="STOCK: would have no effect"):
        World(shop, strict=False).fork("other", STOCK=9)


@pytest.mark.slow
def test_a_similar_script_runs_beside_the_old_one_only_if_both_are_given(shop):
    (copy := shop.with_name("shop2.py")).write_text(SHOP)
    with pytest.raises(InvalidField, match="shop2 looks like shop"):
        World(shop).fork("other", [copy])
    assert World(shop).fork("other", [shop, copy]).agent("ada").act("shop.terms").results.keys() == {"shop", "shop2"}


RULE = "\n@on('a.b')\ndef rule(state, action):\n    return USED\n"


@pytest.mark.parametrize(
    "code",
    [
        "USED = 2 * N",
        "def USED(): return helper()\ndef helper(): return N",
        "from config import N as USED",
        "import config\nUSED = config.N",
        "USED = []\nfor i in range(N): USED.append(i)",
        "USED = [[]]\nfor row in USED: row.append(N)",
        "USED = [[]]\nrow = USED[0]\nrow.append(N)",
        "USED = []\ndef fill(items): items.append(N)\nfill(USED)",
        "USED = []\ndef fill():\n    USED.append(N)\n    return {}\nstart(fill())",
        "def fill():\n    global USED\n    USED = N\nstart(fill())",
        "USED = globals()['N']",
        "if N:\n    @every_beat()\n    def other(state): pass",
        "@every_beat(N)\ndef other(state): pass",
        "@on('a.c')\ndef other(state, action, x: 'Annotated[int, range(N)]'): pass",
        "class USED:\n    size = N",
        "def other(state): return N\nregistered = every_beat()(other)",
    ],
)
def test_a_parameter_that_can_influence_a_rule_is_reached(code):
    assert can_reach([f"N = 1\n{code}{RULE}".encode()], "N", with_start=False)


@pytest.mark.parametrize(
    "code",
    [
        "start({'n': N})",
        "FIRST = {'n': 2 * N}\nstart(FIRST)",
        "def first():\n    cells = []\n    for i in range(N): cells.append(USED)\n    return cells\nstart(first())",
        "cells = []\nfor i in range(N): cells.append(0)\nassert N\nstart(cells)",
    ],
)
def test_a_parameter_of_the_initial_state_is_reached_only_with_it(code):
    sources = [f"N = 1\nUSED = 1\n{code}{RULE}".encode()]
    assert not can_reach(sources, "N", with_start=False)
    assert can_reach(sources, "N", with_start=True)
