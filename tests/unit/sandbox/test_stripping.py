"""The hash of a rule module depends on the code of our library, but not on its documentation."""

import ast
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from agentworld.world import RuleFailed, World
from agentworld_sandbox import scripts
from agentworld_sandbox.stripping import strip_documentation

NODE = Path(__file__).parents[3] / "node"
RUNTIME = [NODE / package.replace(".", "/") / file for _, package, file in scripts._RUNTIME_FILES]
LIBRARY = sorted((NODE / "agentworld_sandbox" / "library").glob("*.py"))
IMPORTS = ", ".join(path.stem for path in LIBRARY if not path.stem.startswith("_"))
SCRIPT = f'''\
"""A lake."""
import {IMPORTS}
from agentworld import migration, on

@migration("first")
def first(state):
    pass

@on("lake.fish")
def fish(state, action, nets: int):
    """Cast the nets."""
    return nets
'''.encode()


class WithoutNoOps(ast.NodeTransformer):
    def visit_Pass(self, node: ast.Pass) -> None:
        return None

    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if isinstance(node.value, ast.Constant) and isinstance(node.value.value, str) else node


def code_of(source: bytes) -> str:
    return ast.dump(WithoutNoOps().visit(ast.parse(source)))


@pytest.mark.parametrize(
    ("plain", "documented"),
    [
        ("x = 1", '"""A module.\n\nMore.\n"""\n\n# Why.\nx = 1  # größe\n"""An attribute."""\n\n\n'),
        ("x = 1\ny = 2", "x = 1\r\n\r\n    # Indented.\r\ny = 2\r\n"),
        ("", '"""Only a docstring."""'),
        ("def f():\n    return 1", 'def f():\n    r"""Say \\d.\n\n# Or "this".\n"""\n\n    return 1'),
        ("def f():\n    return 1", 'def f():\n    "One" \\\n    "two"; return 1'),
        ("class A:\n    pass", 'class A:\n    """A class."""'),
        ("class A:\n    pass", 'class A:\n    """A class."""\n\n    pass'),
        ("if a:\n    b()\nelse:\n    pass", 'if a:\n    b()\n# Or.\nelse:\n    ("Nothing.")'),
        ("f(a, [b], {c: d})", "f(\n    a,  # first\n    # second\n\n    [\n        b,\n    ],\n    {c: d},\n)"),
        ("def f(a, *, b):\n    pass", "def f(\n    a,  # first\n    *,\n    b,\n):\n    pass"),
        ("x = (a, b)", "x = (\n    a,\n    b,\n)  # both"),
        ("x = (a,)", "x = (\n    a,  # one\n)"),
        ("x = a + b", "x = (\n    a + b\n)  # a long comment"),
        ("if a or b:\n    c()", "if (\n    a  # first\n    or b\n):\n    c()"),
        ("from a import b", "from a import (\n    b,  # a long comment\n)"),
    ],
)
def test_documentation_and_the_layout_that_it_causes_are_stripped(plain, documented):
    assert strip_documentation(documented.encode()) == strip_documentation(plain.encode())


@pytest.mark.parametrize(
    "source",
    [
        'x = "# no comment", \'"\', "\\"#", rb"\\"", """one\n\n  # two\n"""',
        "x = f\"{(a,)} # {b['c']!r:>{d}}\"\nf'{x}'",
        "x = (a,), y[a,], y[(a,),], (*a,), ()",
        "x = (a for a in b)\ny = (a) + (b)\nz = (a).b\n(a)(b)",
        "def f():\n    x = (y := 1)\n    return (yield)",
        "x = 1e-5 + .5 - 0xe-1 + 1. + a ** -b // c << d\nx **= 2\nx >>= y != z",
        "from . import a\nfrom ..b import c\ngröße = a.b().c[...]",
        "class A: 'one line'\nx = 1; 'between'; y = 2",
    ],
)
def test_stripping_keeps_the_meaning_of_the_code(source):
    assert code_of(strip_documentation(source.encode())) == code_of(source.encode())


def test_the_output_is_the_same_on_every_version_of_python():
    source = b'def f(a,):\n    """Doc."""\n    return (f"{a!r:>{b}} {(c,)}" + \'#\')  # why\n'
    assert strip_documentation(source) == b"def f ( a ) :\n    return f\"{a!r:>{b}} {(c,)}\" + '#'\n"


@pytest.mark.parametrize("path", RUNTIME + LIBRARY, ids=lambda path: path.name)
def test_each_compiled_file_keeps_its_code(path):
    source = path.read_bytes().replace(b"agentworld.generics", b"typing")  # the next test covers their erasure
    assert code_of(strip_documentation(source)) == code_of(source)
    # The dialect rewrites the fields of f-strings with ast.unparse. If that leaves each one as it was written, the
    # module does not depend on the version of Python.
    fields = [ast.unparse(node.value) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FormattedValue)]
    assert [field for field in fields if f"{{{field}".encode() not in source] == []


def test_type_parameters_are_erased():
    generic = b"""\
from agentworld.generics import Generic, Row, overload
class A(Generic[Row]):
    @overload
    def get(self) -> Row: ...
    def get(self) -> B[tuple[str, Row]]:
        return items[0]
class B(A[Row]):
    items: list[Row]
"""
    plain = b"class A:\n    def get(self) -> B:\n        return items[0]\nclass B(A):\n    items: list[Any]\n"
    assert strip_documentation(generic) == strip_documentation(plain)


@pytest.fixture
def edit_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[str], str]], None]:
    """Make the build read copies of the compiled files, and return a function that edits all of them."""
    copies = {}
    for path in RUNTIME + LIBRARY:
        copies[path] = tmp_path / path.relative_to(NODE)
        copies[path].parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copies[path])
    monkeypatch.setattr(scripts, "_PACKAGE_DIR", tmp_path / "agentworld_sandbox")
    monkeypatch.setattr(scripts.resources, "files", lambda package: tmp_path / package.replace(".", "/"))

    def edit(change: Callable[[str], str]) -> None:
        for path, copy in copies.items():
            copy.write_text(change(path.read_text(encoding="utf-8")), encoding="utf-8")

    return edit


def add_documentation(text: str) -> str:
    lines = text.split("\n")
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and lines[node.lineno - 1].endswith(":"):
            indentation = " " * node.body[0].col_offset
            lines[node.lineno - 1] += f'  # Why.\n\n# A comment.\n{indentation}"""New.\n\nMore.\n"""\n'
    return "\n".join(["# A header.", "", *lines, '"""A last string."""'])


def delete_docstrings(text: str) -> str:
    return re.sub(r'(?ms)^( *)""".*?"""$', r"\1pass", text)


def module_hash(source: bytes = SCRIPT) -> str:
    return str(scripts.build_script("lake.py", source)[1]["wasm_hash"])


def test_only_an_edit_of_the_library_code_changes_the_hash(edit_library):
    original = module_hash()
    for change in (add_documentation, delete_docstrings):
        edit_library(change)
        assert module_hash() == original, change.__name__
    for old, new in (("= 2**20", "= 2**21"), ("a whole number", "an integer"), ("nextafter(x, 0)", "nextafter(x, 1)")):
        edit_library(lambda text: text.replace(old, new))  # noqa: B023 - called immediately
        assert module_hash() != original, old


def test_the_script_of_the_user_is_not_stripped():
    code, _ = scripts.build_script("lake.py", SCRIPT)
    assert SCRIPT.partition(b"@on")[0] in code
    assert module_hash(SCRIPT.replace(b"Cast the nets.", b"Cast all nets.")) != module_hash()


def test_a_failure_never_names_a_line_of_the_stripped_library(tmp_path):
    (tmp_path / "sky.py").write_text(
        "from functools import cache\nfrom agentworld import every_beat, start\nstart(0)\n"
        "@every_beat()\n@cache\ndef spin(state):\n    while True:\n        pass\n"
    )
    with pytest.raises(RuleFailed) as caught:
        World(tmp_path / "sky.py", strict=True, fuel_limit=10_000_000).step(ms=1000)
    assert caught.value.failures[0].detail.startswith("a rule: ")
