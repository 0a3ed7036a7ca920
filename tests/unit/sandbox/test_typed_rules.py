"""Typed rules in several files and packages give the same results as in CPython, or fail the build."""

import contextlib
import importlib
import json
import subprocess
import sys

import pytest

import agentworld
from agentworld.modules import read_rule_file
from agentworld.testing import call
from agentworld.world import World
from agentworld_core.errors import InvalidField
from agentworld_sandbox.scripts import build_script, collect_files, run
from agentworld_supervisor.module_build import build_directory, build_source
from agentworld_supervisor.module_files import dependency_files
from agentworld_supervisor.source_dirs import read_source_dir

pytestmark = pytest.mark.quick


EXPRESSIONS = [
    "cast(list[int], [1]), as_type(dict[str, list[Account]], {}), t.cast(Account | None, None), m.cast(Held, 2)",
    "list[int](), dict[str, int](a=1), sorted(set[int]([2, 1])), tuple[int, ...]([1]), Held(b=2)",
    "defaultdict[str, int](int)['a'], t.DefaultDict[str, list[int]](list)['a'], collections.Counter[str]('aa')['a']",
    "create(list), create_of(list, int), [kind[int]() for kind in (list, dict)], KINDS['list'][int]()",
    "Box[int](3).item, Box[list[int]].wrap(4).item, Box(5).again().item, Factory(list).create(), Pair[int]((1, 2))",
    "Book(a=1).total(), OldBook(a=2)['a'], Square().area(), list(Bag()), Stack[int]([1]).pop()",
    "isinstance(1, int | str), isinstance(None, int | None), isinstance(1.5, Number), isinstance('', (Number, list))",
    "isinstance(None, t.Optional[int]), isinstance('', t.Union[int, str]), check([], list | None), check(1, Maybe)",
    "isinstance({}, Mapping), isinstance([], Sequence), isinstance(1, Iterable), isinstance(len, Callable)",
    "isinstance(Square(), Shape), isinstance(1, Shape), issubclass(bool, int | str), issubclass(list, Iterable)",
    "isinstance({1}, t.AbstractSet), isinstance([], t.Hashable), isinstance(Bag(), Iterable), isinstance([], t.List)",
    "Account(gold=1), type(Account(gold=1)) is dict, Rich(gold=1, note=''), Point(x=1), Tagged[int](tag=1)",
    "AgentId('ada'), Ratio(3), Ids(NAMES) is NAMES, Boxed(Box(1)).item, cast(AgentId | None, 1)",
    "t.assert_type(1, int), Order('buy').side, Order('sell', [1]).lots, (int | None) == (None | int)",
    "f'{list[int]([1])} {isinstance(1, int | None)!s:>{len(list[int]()) + 5}}'",
    "NAMES[0], BY_TYPE[int], 1 | 2, sorted({1} | {2}), cast(Rows[Account], 1)",
    "market.books.deep.DEPTH, deep.DEPTH, fees.RATE, tools.text.shout('a'), exported(), _hidden, market.NAME",
    "late(), deep.__name__, market.__name__, deep.sibling(), deep.from_above()",
]
FILES = {
    "model.py": """\
from typing import Annotated, Final, Literal, NewType, TypeAlias, TypedDict, cast
import typing as t

MAX: Final = 10
Side: TypeAlias = Literal["buy", "sell"]
Size = Annotated[int, range(1, MAX + 1)]
AgentId = NewType("AgentId", str)
Sizes = t.List["Size"]
Held = dict[str, int]

class Account(TypedDict):
    gold: int
""",
    "hints.py": "import enum\nfrom typing import Literal\nColor = Literal['red']\n",
    "market/__init__.py": """\
def exported():
    return 1
from model import Side as Side
from . import fees
NAME, _hidden = "market", 2
__all__ = ["exported", "_hidden", "extra"]
""",
    "market/extra.py": "",
    "market/fees.py": "from .json import RATE\n",
    "market/json.py": "import market.fees as circular\nRATE = 3\n",
    "market/books/deep.py": """\
from .. import fees
DEPTH = 2
def sibling():
    from . import shallow
    return shallow.DEPTH
def from_above():
    return fees.RATE
def fail():
    return 1 // 0
""",
    "market/books/shallow.py": "DEPTH = 1\n",
    "market/trading.py": """\
from __future__ import annotations
from typing import TYPE_CHECKING, Literal
from agentworld import Rows, on, rows
import model as m
from . import Side
from .books import deep
if TYPE_CHECKING:
    import numpy
    from decimal import Decimal
    from hints import Color
    from model import Account, Sizes

accounts: Rows[Account] = rows("accounts")

@on("shop.order")
def order(state, action, side: Side, size: m.Size, to: m.AgentId | None = None, lots: "Sizes" = [m.MAX],
          color: Color | Literal[Side, "blue"] = "red"):
    accounts[action.actor] = {"gold": size}
    return [side, size, to, lots, color]

@on("shop.fail")
def fail(state, action):
    deep.fail()

@on("shop.set")
def return_set(state, action):
    return {1}

""",
    "tools/text.py": "def shout(text):\n    return text.upper()\n",
    "shop.py": """\
import collections
import typing as t
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Generic, NewType, Protocol, TypedDict, TypeVar, cast, cast as as_type, runtime_checkable

from agentworld import Rows, on, rows
import market.books.deep, market.trading, tools.text
import market.books.deep as deep
import model as m
from market import *
from market import fees
from model import Account, AgentId, Held

T = TypeVar("T")
TAX: m.Size = 1
NAMES, KINDS, BY_TYPE = ["ada"], {"list": list}, {int: "whole"}
Number = int | float
Maybe = None | Number
Pair = tuple[T, T]
Point = TypedDict("Point", {"x": int})
Ratio, Ids = NewType("Ratio", float), NewType("Ids", list[str])
accounts: Rows[Account] = rows("accounts")

class Noted(TypedDict, total=False):
    note: str
class Rich(Account, Noted): ...
class Tagged(TypedDict, Generic[T]):
    tag: T
class Book(dict[str, int]):
    def total(self):
        return sum(self.values())
class OldBook(t.Dict[str, int]): ...
class Stack(list[T]): ...
class Bag(Iterable[int]):
    def __iter__(self):
        return iter([1])
@runtime_checkable
class Shape(Protocol[T]):
    def area(self) -> T: ...
class Square(Shape[int]):
    def area(self):
        return 4
class Box(Generic[T]):
    def __init__(self, item: T):
        self.item = item
    @classmethod
    def wrap(cls, item):
        return cls(item)
    def again(self):
        return type(self)[T](self.item)
Boxed = NewType("Boxed", Box[int])
class Factory:
    def __init__(self, kind):
        self.kind = kind
    def create(self):
        return self.kind["int"]()
@dataclass
class Order:
    side: m.Side
    lots: list[int] = field(default_factory=list[int])

def create(kind):
    return kind[int]()
def create_of(kind, item):
    return kind[item]()
def check(value, kind):
    return isinstance(value, kind)
def late():
    import heapq
    return heapq.nsmallest(1, [2, 1])

CASES = [EXPRESSIONS]

@on("shop.run")
def run(state, action, index: int):
    return CASES[index]()
""".replace("EXPRESSIONS", ", ".join(f"lambda: [{text}]" for text in EXPRESSIONS)),
}


def save(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory / "shop.py"


@pytest.fixture(scope="module")
def script(tmp_path_factory):
    return save(tmp_path_factory.mktemp("typed"), FILES)


@pytest.fixture(scope="module")
def in_cpython(script):
    program = "import json, shop; print(json.dumps([case() for case in shop.CASES]))"
    return json.loads(subprocess.check_output([sys.executable, "-B", "-c", program], cwd=script.parent))


@pytest.fixture(scope="module", params=["sandbox", "native", "fast"])
def ada(script, request):
    return World([script], **({} if request.param == "sandbox" else {request.param: True})).agent("ada")


def refusal_of(agent, kind, **payload):
    with pytest.raises(Exception, match="shop") as refused:
        agent.act(kind, **payload)
    return str(refused.value)


@pytest.mark.slow
@pytest.mark.parametrize("index", range(len(EXPRESSIONS)), ids=EXPRESSIONS)
def test_an_expression_has_the_same_value_as_in_cpython(ada, in_cpython, index):
    assert repr(ada.act("shop.run", index=index).results["shop"]) == repr(in_cpython[index])


@pytest.mark.slow
def test_payload_types_are_resolved_through_imports(ada):
    assert ada.act("shop.order", side="buy", size=3).results["shop"] == ["buy", 3, None, [10], "red"]
    assert ada.act("shop.order", side="buy", size=3, to="bob", lots=[1], color="sell").ok
    for field, value in {"side": "hold", "size": 11, "to": 1, "lots": [0], "color": "green"}.items():
        assert f"{field} must be" in refusal_of(ada, "shop.order", **{"side": "buy", "size": 1, field: value})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::RuntimeWarning")
def test_a_failure_names_the_file_in_its_package(ada):
    text = refusal_of(ada, "shop.fail")
    assert 'File "market/books/deep.py", line 9, in fail' in text
    assert "called from market/trading.py:23 in fail" in text
    assert 'File "market/trading.py", line 26, in return_set' in refusal_of(ada, "shop.set")


def test_an_imported_alias_limits_a_parameter(script):
    with pytest.raises(InvalidField, match="from 1 to 10"):
        World([script], TAX=11)


@pytest.mark.slow
def test_a_unit_test_runs_a_rule_of_a_package_in_both_interpreters(script, monkeypatch):
    monkeypatch.syspath_prepend(script.parent)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    try:
        trading = importlib.import_module("market.trading")
        answer = call(trading.order, {}, {"side": "buy", "size": 2})
        assert answer.rows == {"accounts": {"ada": {"gold": 2}}}
        assert answer.fuel_used
        with pytest.raises(agentworld.Refused, match="side must be"):
            call(trading.order, {}, {"side": "hold", "size": 2})
    finally:
        for name in [name for name in sys.modules if name.partition(".")[0] in ("market", "model")]:
            del sys.modules[name]


@pytest.mark.slow
def test_a_world_module_has_the_files_of_a_package_under_keys_with_dots(script, tmp_path):
    code, _ = build_script("shop.py", script.read_bytes(), beside=script.parent)
    files = read_source_dir(script.parent)
    assert files == {name.replace("/", "."): text.encode() for name, text in FILES.items()}
    assert build_source(files, "shop.py", {}).code == code
    save(tmp_path, {name: text.decode() for name, text in files.items()})  # as a pod mounts the ConfigMap
    assert build_directory(tmp_path, "shop.py", {}).code == code
    del files["tools.text.py"]
    with pytest.raises(Exception, match=r"add tools/text\.py to the source, in a ConfigMap as tools\.text\.py"):
        build_source(files, "shop.py", {})


def test_the_files_of_a_package_are_watched_and_hashed(tmp_path):
    script = save(tmp_path, FILES)
    assert {tmp_path / name for name in [*FILES, "tools/__init__.py"]} - {*dependency_files(script)} == {script}
    before = read_rule_file(str(script))
    assert sorted(before.names) == sorted(FILES)
    (tmp_path / "market/books/shallow.py").write_text("DEPTH = 0\n")
    assert read_rule_file(str(script)).origin != before.origin


ERRORS = {
    "import pkg.missing": "rules cannot import pkg.missing; put pkg/missing.py in the same directory",
    "def f(): from pkg import missing": "pkg has no missing; define it in pkg/__init__.py, or put pkg/missing.py",
    "import plain.part": "plain.py is not a package",
    "from . import plain": "leading dots work only within a package",
    "import pkg.above": 'File "pkg/above.py", line 1: rules cannot import ..plain',
    "import pkg.colors": 'File "pkg/colors.py", line 2: rules cannot import enum',
    "def f(): from plain import Hint": "plain has no Hint; define it in plain.py, outside `if TYPE_CHECKING:`",
    "if t.TYPE_CHECKING: from pkg import A\ndef f(): t.cast(A, 1)": "line 3: A is not defined; move it out of",
    "greeting = t'{1}'": "line 2: rules cannot use t-strings; use an f-string",
    "type Size = int": "line 2: rules cannot use type; write NAME = ...",
    "def first[T](items: list[T]): ...": "line 2: rules cannot use type parameters; write T = TypeVar",
    "class Book(t.Mapping[str, int]): ...": "line 2: rules cannot inherit from Mapping; inherit from dict",
    "def f(x): isinstance(x, t.Reversible)": "line 2: rules cannot check whether a value is a Reversible",
    "from collections.abc import Set\nisinstance(1, Set)": "cannot check whether a value is a collections.abc.Set",
    "def f(x): x.__args__": "line 2: rules cannot use .__args__",
    "from absent import Side\n@on('a.b')\ndef f(state, action, side: Side): ...\non = 1": "cannot import absent",
    "import collections.abc": "write `from collections.abc import NAME`",
}


@pytest.mark.parametrize("code", ERRORS)
def test_code_that_cannot_work_fails_the_build(code):
    imports = {
        "plain": b"import typing\nif typing.TYPE_CHECKING: Hint = int",
        "pkg.above": b"from ..plain import typing",
        "pkg.colors": b"\nimport enum",
    }
    with pytest.raises(InvalidField) as failure:
        collect_files("shop", "shop.py", f"import typing as t\n{code}\n".encode(), imports)
    assert ERRORS[code] in str(failure.value)


def test_a_script_that_evaluates_no_types_is_not_rewritten():
    source = b"""\
from typing import Generic, Literal, NewType, TypedDict, TypeVar, cast
T, Id = TypeVar("T"), NewType("Id", str)
Side = Literal["buy"] | None
NAMES, FIELDS = {int: "whole"}, {"n": int}
class Box(Generic[T]): ...
class Empty(TypedDict): ...
def f(payload: dict[str, int], type: str, list) -> int | None:
    for name, kind in FIELDS.items():
        isinstance(payload[name], kind), NAMES[kind], Id("a"), Empty()
    return NAMES[int], payload[type], list[type], cast(Side, payload | {})
"""
    files = collect_files("shop", "shop.py", source, None)
    assert files[0][2] == source
    assert "_runtime_types.py" not in [path for path, _, _ in files]


@pytest.mark.parametrize(
    "code",
    [
        "from typing import *\nassert cast(Optional[int], 1) == 1",
        "from typing import Mapping\nKINDS = {'a': Mapping}\nassert isinstance({}, KINDS['a'])",
        "from typing import NewType\nassert type(NewType('Ratio', float)(1)) is int",
        "from typing import TypedDict\nassert TypedDict('Point', {'x': int})(x=1) == {'x': 1}",
        "from typing import TypedDict\nclass A(TypedDict): ...\nclass B(TypedDict): ...\nclass C(A, B): ...",
        "from typing import *\n@runtime_checkable\nclass P(Protocol):\n def pop(self): ...\nassert isinstance([], P)",
        "from typing import List\nclass Names(List[str]): ...",
        "def create(kind, item): return kind[item]()\ncreate(list, int)",
    ],
)
def test_a_single_type_expression_is_noticed(code):
    run("shop", collect_files("shop", "shop.py", code.encode(), None))


@pytest.mark.parametrize(
    ("files", "is_hidden"),
    [
        ({"kinds.py": "FISH = 1", "kinds/__init__.py": '"""Nothing yet."""'}, True),
        ({"kinds.py": "FISH = 1", "kinds/__init__.py": "FISH = 2"}, False),
        ({"kinds.py": "FISH = 1"}, False),
    ],
)
def test_the_use_of_a_file_that_an_empty_package_hides_is_an_error(tmp_path, files, is_hidden):
    code = (
        "import kinds as k\nfrom agentworld import on\n\n@on('shop.buy')\ndef buy(state, action):\n    return k.FISH\n"
    )
    script = save(tmp_path, {"shop.py": code, **files})
    with pytest.raises(InvalidField, match=r"line 6: .*kinds\.py") if is_hidden else contextlib.nullcontext():
        build_script("shop.py", script.read_bytes(), beside=tmp_path)


def test_a_directory_does_not_hide_a_standard_module(tmp_path):
    script = save(tmp_path, {"shop.py": "from json import dumps", "json/dumps.py": "?"})
    assert "<json>" in [name for _, name, _ in collect_files("shop", "shop.py", script.read_bytes(), tmp_path)]
