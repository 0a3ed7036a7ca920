"""Project conventions that no linter enforces, checked across the repository."""

import ast
import functools
import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

pytestmark = pytest.mark.quick


ROOT = Path(__file__).parents[2]

# The modules that `agentworld_core` may import. Unlike a denylist, an allowlist cannot miss a new module.
CORE_MAY_IMPORT = frozenset({
    "__future__", "abc", "agentworld_core", "ast", "base64", "binascii", "bisect", "blake3",
    "cbor2", "collections", "contextlib", "copy", "cryptography", "dataclasses", "enum", "fractions", "functools",
    "hashlib", "heapq", "hmac", "ipaddress", "itertools", "json", "keyword", "math", "nacl", "operator", "re",
    "string", "struct", "types", "typing", "typing_extensions", "unicodedata", "zlib",
})  # fmt: skip

# The brackets keep this pattern from matching its own source line.
UNFINISHED = re.compile(r"\b(TO[D]O|FIX[M]E|XX[X])\b|raise NotImplemented[E]rror")


@functools.cache
def tracked_files() -> list[Path]:
    """Return the tracked files and the untracked files that are not ignored, sorted."""
    if not (ROOT / ".git").exists() or shutil.which("git") is None:
        pytest.skip("checks the files of the repository; install git, and run the tests in a `git clone`")
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        check=True,
        text=True,
    ).stdout
    return sorted(path for name in set(listed.split("\0")) if name and (path := ROOT / name).is_file())


def python_files(*folders: str) -> list[Path]:
    """Return the repository's Python files under these directories."""
    roots = tuple(f"{ROOT}/{folder}/" for folder in folders)
    return [path for path in tracked_files() if path.suffix == ".py" and path.as_posix().startswith(roots)]


def place(path: Path, line: int) -> str:
    return f"{path.relative_to(ROOT)}:{line}"


@functools.cache
def nodes_of(path: Path) -> tuple[ast.AST, ...]:
    """Return all nodes of a file's syntax tree, starting with the module. The cache is shared by all checks."""
    return tuple(ast.walk(ast.parse(path.read_text(encoding="utf-8"), str(path))))


def parsed(*folders: str, containing: str = "") -> Iterator[tuple[Path, tuple[ast.AST, ...]]]:
    """Yield the path and syntax nodes of each Python file under these directories that matches ``containing``."""
    found = (path for path in python_files(*folders) if re.search(containing, path.read_text(encoding="utf-8")))
    return ((path, nodes_of(path)) for path in found)


def imported_modules(nodes: Iterable[ast.AST]) -> Iterator[tuple[str, int]]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module or ".", node.lineno


def sleeps(nodes: Iterable[ast.AST]) -> Iterator[int]:
    """Yield the numbers of the lines that sleep for a constant time.

    Zero sleeps are skipped because they only yield control. Sleeps in loops are skipped because they are polling
    intervals.
    """
    loops = [node for node in nodes if isinstance(node, ast.While | ast.For | ast.AsyncFor)]
    paced = {id(inner) for loop in loops for inner in ast.walk(loop)}
    for node in nodes:
        if not isinstance(node, ast.Call) or not node.args or id(node) in paced:
            continue
        name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
        delay = node.args[0]
        if name == "sleep" and isinstance(delay, ast.Constant) and delay.value != 0:
            yield node.lineno


@pytest.mark.slow
def test_core_imports_only_allowlisted_pure_modules():
    impure = [
        f"{place(path, line)} imports {module}"
        for path, nodes in parsed("node/agentworld_core")
        for module, line in imported_modules(nodes)
        if module.split(".")[0] not in CORE_MAY_IMPORT
    ]
    assert not impure, "agentworld_core must not know clock, chance or input and output\n" + "\n".join(impure)


@pytest.mark.slow
def test_core_does_not_generate_keys_or_random_bytes():
    """`cryptography` and `nacl` are allowed imports, but their randomness may be used only outside the core."""
    generated = [
        place(path, node.lineno)
        for path, nodes in parsed("node/agentworld_core")
        for node in nodes
        if isinstance(node, ast.Attribute) and re.search(r"Key\.generate$|\.random$", ast.unparse(node))
    ]
    assert not generated, "keys are made in the shell, core is given them\n" + "\n".join(generated)


def nondeterminism(node: ast.AST) -> Iterator[str]:
    """Yield a description of each way in which a syntax node could differ between machines, processes or runs."""
    iterated: list[ast.expr] = []
    if isinstance(node, ast.Constant) and isinstance(node.value, float | complex):
        yield f"the float {node.value}"
    elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
        yield "a division that gives a float"
    elif isinstance(node, ast.For | ast.comprehension):
        iterated = [node.iter]
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        if node.func.id in ("float", "hash", "id", "input", "open", "print"):
            yield f"a call of {node.func.id}"
        if node.func.id in ("dict", "enumerate", "filter", "iter", "list", "map", "next", "tuple", "zip"):
            iterated = node.args
    for found in iterated:
        if isinstance(found, ast.Set | ast.SetComp) or re.match(r"(frozen)?set\(", ast.unparse(found)):
            yield f"the order of the set {ast.unparse(found)}"


@pytest.mark.slow
def test_core_does_not_depend_on_floats_or_on_the_order_of_sets():
    # These calls are in __hash__ methods and do not affect any ordering.
    allowed = {f"node/agentworld_core/{name}.py: a call of hash" for name in ("world/tree", "dataclass")}
    # These calls only convert a client's number, which is rounded in the same way on every machine.
    allowed |= {f"node/agentworld_core/{name}.py: a call of float" for name in ("text_input", "world/payloads")}
    found = {
        f"{path.relative_to(ROOT)}: {what}"
        for path, nodes in parsed("node/agentworld_core")
        for node in nodes
        for what in nondeterminism(node)
    }
    assert found == allowed, "every node must come to the same state\n" + "\n".join(sorted(found - allowed))


def test_operator_directory_is_not_a_package():
    assert not (ROOT / "operator" / "__init__.py").exists(), "it would hide the standard library's operator"


def test_tests_do_not_sleep_in_real_time():
    with_virtual_time = (f"{ROOT}/tests/unit/", f"{ROOT}/tests/simulation/")
    sleeping = [
        place(path, line)
        for path in python_files("tests")
        if not path.as_posix().startswith(with_virtual_time)
        and re.search(r"sleep\(\s*[\d.]*[1-9]", path.read_text(encoding="utf-8"))
        for line in sleeps(nodes_of(path))
    ]
    assert not sleeping, "wait on a condition with a deadline (tests/unit has virtual time)\n" + "\n".join(sleeping)


def test_the_listed_tests_of_default_settings_exist():
    listed = re.findall(r"`(\S+)::(\w+)`", (ROOT / "tests/defaults.md").read_text())
    missing = [name for path, name in listed if f"def {name}(" not in (ROOT / "tests" / path).read_text()]
    assert listed
    assert not missing, "name another test with the same default in tests/defaults.md"


@pytest.mark.slow
def test_errors_are_not_swallowed():
    silent = [
        place(path, node.lineno)
        for path, nodes in parsed("node", "operator", "hack", "examples", containing=r"except[^\n]*:[^\n]*\s+pass\b")
        for node in nodes
        if isinstance(node, ast.ExceptHandler) and all(isinstance(statement, ast.Pass) for statement in node.body)
    ]
    assert not silent, "handle it, log it, or name it with contextlib.suppress\n" + "\n".join(silent)


def test_no_file_has_a_marker_for_unfinished_work():
    found = []
    for path in tracked_files():
        if path.name == "go.sum" or b"\0" in (content := path.read_bytes())[:8192]:
            continue
        text = content.decode("utf-8")
        if not any(part in text for part in ("ODO", "IXME", "XX", "NotImplemented")):  # far faster than the pattern
            continue
        for number, line in enumerate(text.splitlines(), start=1):
            # The rules' Counter raises that error because CPython's does.
            if UNFINISHED.search(line) and "Counter.fromkeys() is undefined" not in line:
                found.append(f"{place(path, number)} {line.strip()[:100]}")
    assert not found, "\n".join(found)


def test_shell_pipelines_read_all_of_their_input():
    """A reader that exits early sometimes kills its leader with SIGPIPE, which fails a script that sets pipefail."""
    early_exit = re.compile(r"(?<!\|)\| *(head\b|grep( -\w+)* -\w*[qm]\b)")
    scripts = [path for path in tracked_files() if path.suffix in {"", ".sh"} and b"pipefail" in path.read_bytes()]
    assert scripts
    found = [
        place(path, number)
        for path in scripts
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1)
        if early_exit.search(line)
    ]
    assert not found, "\n".join(found)


def test_relative_markdown_links_resolve():
    pages = {path: outside_code(path.read_text(encoding="utf-8")) for path in tracked_files() if path.suffix == ".md"}
    dead = []
    for path, text in pages.items():
        for target, heading in re.findall(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)", re.sub(r"`[^`\n]*`", "", text)):
            place = (path.parent / target).resolve() if target else path
            if not place.exists() or (heading and heading not in headings(pages[place])):
                dead.append(f"{path.relative_to(ROOT)} -> {target}#{heading}")
    assert not dead, "links to nothing\n" + "\n".join(dead)


@pytest.mark.parametrize("lock", ["node", "libp2p", "operator", "dev"])
def test_lock_files_satisfy_the_requirements_in_pyproject(lock):
    """If a requirement is edited without `make lock`, the installed version may not satisfy it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    pins = locked_versions(lock)
    asked = [Requirement(text) for text in project["dependencies"] + project["optional-dependencies"][lock]]
    unmet = [str(r) for r in asked if r.name != project["name"] and not satisfied(r, pins)]
    assert not unmet, f"run make lock: requirements/{lock}.lock does not satisfy {unmet}"


def test_the_lock_of_the_quick_tests_lacks_only_the_listed_development_packages():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    pins = locked_versions("test")
    lacking = {requirement.name for requirement in map(Requirement, extras["dev"]) if not satisfied(requirement, pins)}
    listed = (ROOT / "requirements/not-in-test.txt").read_text(encoding="utf-8")
    assert lacking == {"agent-world", *re.findall(r"^[\w-]+", listed, flags=re.MULTILINE)}, "run make lock"


def test_node_image_has_libp2p_and_the_mcp_server():
    assert locked_versions("node-image").keys() >= {*locked_versions("libp2p"), "mcp"}


@pytest.mark.parametrize("lock", ["node", "libp2p", "node-image", "operator", "build", "test", "uv"])
def test_lock_files_agree_with_the_dev_lock(lock):
    everything = locked_versions("dev")
    differing = {name: version for name, version in locked_versions(lock).items() if everything.get(name) != version}
    assert not differing, f"run make lock: requirements/{lock}.lock differs from dev.lock in {differing}"


@pytest.mark.parametrize("lock", ["node", "libp2p", "node-image", "operator", "build", "test", "uv", "dev"])
def test_every_locked_package_has_a_hash_and_no_url(lock):
    """The package index is a setting of the installing machine, so lock files must not name one."""
    text = (ROOT / "requirements" / f"{lock}.lock").read_text(encoding="utf-8")
    assert "://" not in text
    entries = re.split(r"^(?=[A-Za-z0-9])", text, flags=re.MULTILINE)[1:]
    assert len(entries) == len(locked_versions(lock))
    assert [entry.split()[0] for entry in entries if "--hash=sha256:" not in entry] == []


def outside_code(markdown: str) -> str:
    return re.sub(r"^```.*?^```", "", markdown, flags=re.MULTILINE | re.DOTALL)


@functools.cache
def headings(page: str) -> set[str]:
    """Return the anchors of a Markdown page's headings."""
    texts = re.findall(r"^#+ (.+)$", page, flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-") for text in texts}


def locked_versions(lock: str) -> dict[str, str]:
    text = (ROOT / "requirements" / f"{lock}.lock").read_text(encoding="utf-8")
    return dict(re.findall(r"^([A-Za-z0-9._-]+)==(\S+)", text, flags=re.MULTILINE))


def satisfied(requirement: Requirement, pins: dict[str, str]) -> bool:
    pin = pins.get(re.sub(r"[-_.]+", "-", requirement.name).lower())
    return pin is not None and requirement.specifier.contains(Version(pin), prereleases=True)
