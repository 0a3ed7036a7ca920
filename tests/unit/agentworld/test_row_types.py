"""Initial rows are checked against the declared type of their table."""

import io
import json
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from agentworld.modules import read_module
from agentworld.row_schemas import find_row_schemas
from agentworld.row_types import conform_rows
from agentworld.world import World
from agentworld_core.errors import InvalidField
from agentworld_core.messages import manifest_of

pytestmark = pytest.mark.quick


MODEL = """from typing import Annotated, Literal, NotRequired, TypedDict

Side = Literal["buyer", "seller"]

class Named(TypedDict, total=False):
    nickname: str

class Person(Named):
    side: Side
    worth: Annotated[int, range(1000)]
    greed: float
    age: int | None
    home: NotRequired[tuple[int, int]]
"""
FAIR = """from agentworld import Rows, migration, on, rows
from model import Person

people: Rows[Person] = rows("people")

@on("fair.ask")
def ask(state, action):
    return repr(people["ada"])
"""
CSV = "name,side,worth,greed,age,nickname,note\nada,buyer,90,1,,,new\nbob,seller,70,2,40,Bobby,\n"
ADA = {"side": "buyer", "worth": 90, "greed": 1, "age": None}


@pytest.fixture(scope="module")
def fair(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_fair(tmp_path_factory.mktemp("fair"), FAIR)


def write_fair(directory: Path, source: str) -> Path:
    (directory / "model.py").write_text(MODEL)
    (directory / "fair.py").write_text(source)
    return directory / "fair.py"


def read_csv(text: str) -> dict[str, Any]:
    return {"fair.people": pd.read_csv(io.StringIO(text), index_col="name")}


def conform(annotation: str, row: Any, definitions: str = "") -> Any:
    source = f"from typing import *\nfrom agentworld import *\n{definitions}\nt: Rows[{annotation}] = rows('t')"
    return conform_rows(find_row_schemas("m", source.encode(), ()).get("t", {}), {"k": row}, "t")["k"]


@pytest.mark.slow
def test_an_ordinary_file_gets_the_declared_types_in_the_order_of_its_columns(fair):
    assert repr(World(fair, fast=True, rows=read_csv(CSV)).rows("fair", "people")) == repr({
        "ada": {"side": "buyer", "worth": 90, "greed": 1.0, "age": None, "note": "new"},
        "bob": {"side": "seller", "worth": 70, "greed": 2.0, "age": 40, "nickname": "Bobby", "note": None},
    })  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("seller", "Seller", "['bob']: side must be one of buyer, seller, not 'Seller'"),
        ("70", "seventy", "['bob']: worth must be a whole number from 0 to 999, not 'seventy'"),
        ("70", "70.5", "['bob']: worth must be a whole number from 0 to 999, not 70.5"),
        ("70", "", "['bob']: worth must be a whole number from 0 to 999, not None"),
        (",nickname", ", Nickname", "['ada']: nickname is missing, but there is ' Nickname'"),
        ("greed", "other", "['ada']: greed is missing among side, worth, other"),
    ],
)
def test_a_wrong_cell_is_refused_with_its_key_and_column(fair, old, new, message):
    with pytest.raises(InvalidField) as caught:
        World(fair, fast=True, rows=read_csv(CSV.replace(old, new)))
    assert str(caught.value).startswith("rows['fair.people']" + message)


@pytest.mark.slow
def test_a_built_module_checks_its_rows_too(fair):
    module = read_module(fair)
    (built := fair.with_suffix(".wasm")).write_bytes(module.code)
    fair.with_suffix(".json").write_text(json.dumps(manifest_of(module, "module")))
    with pytest.raises(InvalidField, match="side must be one of"):
        World(built, rows={"fair.people": {"ada": ADA | {"side": "Buyer"}}})
    world = World(built, rows={"fair.people": {"ada": ADA | {"home": [3, 4]}}})
    assert world.agent("ada").act("fair.ask").results["fair"] == repr(ADA | {"greed": 1.0, "home": (3, 4)})


@pytest.mark.slow
def test_rows_of_an_earlier_shape_are_checked_after_their_migration(tmp_path):
    migration = '@migration("lower", people, in_new_worlds=True)\ndef lower(state, key, row):\n'
    fair = write_fair(tmp_path, f'{FAIR}{migration}    row["side"] = row["side"].lower()\n')
    World(fair, fast=True, rows={"fair.people": {"ada": ADA | {"side": "Buyer"}}})
    with pytest.raises(InvalidField, match=r"\['ada'\]: side must be one of buyer, seller, not 'byer'"):
        World(fair, fast=True, rows={"fair.people": {"ada": ADA | {"side": "Byer"}}})


@pytest.mark.parametrize(
    ("annotation", "given", "stored"),
    [
        ("int", 3.0, 3),
        ("int | float", 3.0, 3.0),
        ("Literal[1, 2]", 2.0, 2),
        ("Optional[Literal['a']]", "", None),
        ("str | None", "", ""),
        ("list[float]", (1, 2), [1.0, 2.0]),
        ("tuple[int, ...]", [1, 2], (1, 2)),
        ("'dict[str, tuple[str, float]]'", {"b": ["x", 1], "a": ("y", 2)}, {"b": ("x", 1.0), "a": ("y", 2.0)}),
        ("TypedDict('T', {'a b': float}, total=False)", {"a b": None}, {}),
        ("Any", (1, [2]), (1, [2])),
        ("Callable[[], int] | int", "anything", "anything"),
        ("Annotated[float, range(2), object()]", 7, 7.0),
    ],
)
def test_a_value_gets_its_declared_type(annotation, given, stored):
    assert repr(conform(annotation, given)) == repr(stored)


@pytest.mark.parametrize(
    ("annotation", "given", "message"),
    [
        ("int", True, "the row must be a whole number, not True"),
        ("int", "3", "not '3'; convert the text to a number"),
        ("str", 7, "not 7; read the column as text"),
        ("bytes", "a", "must be bytes"),
        ("int | None", "a", "must be a whole number or None"),
        ("Annotated[int | None, range(3)]", 3, "from 0 to 2"),
        ("tuple[int, int]", [1], "must be a list of 2 items"),
        ("dict[str, list[int]] | None", {"a": [1, "b"]}, "a.1 must be a whole number"),
    ],
)
def test_a_value_of_another_type_is_refused(annotation, given, message):
    with pytest.raises(InvalidField, match=message):
        conform(annotation, given)


def test_a_recursive_type_is_checked_down_to_its_first_repetition():
    definitions = (
        "Tree = list['Tree']\nclass Node(TypedDict):\n    size: float\n    next: 'Node | None'\n    tree: Tree"
    )
    row = {"size": 1, "next": {"size": 2}, "tree": [[]]}
    assert repr(conform("Node", row, definitions)) == repr(row | {"size": 1.0})


@pytest.mark.parametrize(
    "declaration",
    [
        "import agentworld as aw\nt: aw.Rows[int] = aw.rows('t', private=True)",
        "NAME = 't'\nt: 'Rows[int]' = rows(table=NAME)",
        "Table = Rows[int]\nt: Final[Table] = rows('t', 'm')",
        "t = cast('Rows[int]', rows('t'))",
        "def t() -> Rows[int]:\n    return rows('t')",
    ],
)
def test_a_type_is_found_in_each_form_of_declaration(declaration):
    source = f"from typing import *\nfrom agentworld import *\nu: Rows[str] = rows('u', 'other')\n{declaration}"
    assert find_row_schemas("m", source.encode(), ()) == {"t": {"type": "integer"}}
