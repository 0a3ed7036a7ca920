"""Texts that can be hashed into blocks must never change.

After such a text was reworded, a node could not replay an existing block that contains it. A text reaches a block as:

- the reason of an ``action.rejected`` event or a receipt (``ActionRefused``, and the payload checks that it wraps);
- the detail of a failed module call (``ModuleFailed``, the output checks that it wraps, and the module's error text);
- a part of the dry-run report of a proposal;
- the code of a rule module, which contains the rule API and the rule library.

Every text in the files that can take these paths is frozen, unless it is listed below as never hashed. texts.json
records the frozen texts. It is edited by hand and only grows: there is deliberately no way to regenerate it.
"""

import ast
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick


NODE = Path(__file__).parents[4] / "node"
RECORDED = Path(__file__).with_name("texts.json")
WORLD = "agentworld_core/world/"

# The paths, relative to node/, in which all texts are frozen.
FROZEN_PATHS = (
    WORLD,
    # These files are compiled into rule modules.
    "agentworld/__init__.py",
    "agentworld/distributions.py",
    "agentworld/migrations.py",
    "agentworld/tracebacks.py",
    "agentworld_sandbox/library/",
    # The CPython counterparts of the C files in node/interpreter. A rule must fail with the same text in both.
    "agentworld/randomness.py",
    "agentworld/values.py",
)
# For other paths, the errors whose texts are frozen.
FROZEN_ERRORS = {
    # The kernel records the message of a TooLarge error from a payload check. It replaces the codec's other messages.
    "agentworld_core/codec.py": {"TooLarge"},
    # The kernel records the code and ``text`` of a failed call. The message is frozen as a precaution.
    "agentworld_sandbox/": {"CallFailed"},
    "agentworld/native.py": {"CallFailed"},
}
# In WORLD, the literal arguments of these errors are frozen even inside a definition that is never hashed.
ALWAYS_FROZEN_ERRORS = {"ActionRefused", "InvalidField", "MalformedEncoding", "ModuleFailed", "NotFound"}

# In WORLD, the kernel either does not catch these errors, or replaces their message with its own.
UNHASHED_ERRORS = {
    "AssertionError",
    "HashMismatch",
    "InvalidModule",
    "InvalidProof",
    "InvalidSignature",
    "SandboxFault",
    "SandboxMissing",
    "StateMismatch",
    "WrongWorld",
}
# These files check scripts, descriptions and a genesis before any block exists, raise only InvalidModule, describe
# builds for a status, or call views, which are no part of a block.
UNHASHED_FILES = {
    f"{WORLD}modules/{name}.py"
    for name in ("description", "genesis_modules", "provenance", "rule_schema", "sandbox", "script_names", "views")
}
# These functions and constants serve only gateways, status output and the documentation.
UNHASHED_DEFINITIONS = {
    f"{WORLD}actions.py": {
        "EXAMPLES",
        "PAYLOADS",
        "_NESTING_REMEDY",
        "_unsupported_kind_remedy",
        "_wrong_key_error",
        "banned_error",
        "check_actor",
        "check_admission",
        "payload_schemas_for",
    },
    f"{WORLD}errors.py": {"REFUSALS"},
    f"{WORLD}modules/capacity.py": {"size_warning"},
}


def _read_sources(root: Path) -> dict[str, str]:
    """Return the source of each file that has frozen texts, by its path relative to ``root``."""
    sources = {}
    for name in (*FROZEN_PATHS, *FROZEN_ERRORS):
        for file in (root / name).rglob("*.py") if name.endswith("/") else [root / name]:
            sources[file.relative_to(root).as_posix()] = file.read_text(encoding="utf-8")
    return sources


def _frozen_texts(sources: Mapping[str, str]) -> set[str]:
    """Return the frozen texts of the source files, with ``{}`` for each f-string field."""
    texts = set[str]()
    for path, source in sources.items():
        tree = ast.parse(source)
        if path.startswith(FROZEN_PATHS) and path not in UNHASHED_FILES:
            texts.update(_texts_in(tree, path))
        if path.startswith(WORLD):
            for call in _calls_of(tree, ALWAYS_FROZEN_ERRORS):
                texts.update(_template_of(text) for text in call.args if isinstance(text, ast.Constant | ast.JoinedStr))
        for prefix, errors in FROZEN_ERRORS.items():
            if path.startswith(prefix):
                texts.update(_texts_of_errors(tree, path, errors))
    return texts


def _texts_of_library_in_c() -> set[str]:
    """Return the error texts of the part of the rule library that is written in C and has no CPython counterpart."""
    source = (NODE / "interpreter/ordering.c").read_text(encoding="utf-8")
    return set(re.findall(r'MP_ERROR_TEXT\("([^"]*)"\)', source))


def _texts_in(node: ast.AST, path: str, *, is_fragment: bool = False) -> Iterator[str]:
    """Yield the strings in a syntax tree that have a space, and the fragments of such strings, as in ``x or "none"``.

    Other single words are keys, kinds and codes, which the wire vectors and the compatibility tests cover.
    """
    if _is_never_hashed(node, path):
        return
    if isinstance(node, ast.JoinedStr):
        template = _template_of(node)
        if " " in template or is_fragment:
            yield template
        for field in node.values:
            if isinstance(field, ast.FormattedValue):
                yield from _texts_in(field.value, path, is_fragment=" " in template)
    elif isinstance(node, ast.Constant):
        if isinstance(node.value, str) and (" " in node.value or is_fragment):
            yield node.value
    else:
        is_fallback = isinstance(node, ast.BoolOp)
        for child in ast.iter_child_nodes(node):
            is_word = is_fallback and isinstance(child, ast.Constant)
            yield from _texts_in(child, path, is_fragment=is_fragment or is_word)


def _is_never_hashed(node: ast.AST, path: str) -> bool:
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return True
        case ast.Assert() | ast.keyword(arg="remedy"):
            return path.startswith(WORLD)
        case ast.Call(func=ast.Name(id=name)):
            return path.startswith(WORLD) and name in UNHASHED_ERRORS
        case ast.FunctionDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
            return name in UNHASHED_DEFINITIONS.get(path, ())
    return False


def _texts_of_errors(tree: ast.Module, path: str, errors: set[str]) -> Iterator[str]:
    """Yield the texts in the arguments of these errors, including those that are assigned to a name first."""
    for call in _calls_of(tree, errors):
        yield from _texts_in(call, path)
        names = {argument.id for argument in call.args if isinstance(argument, ast.Name)}
        for node in ast.walk(tree) if names else ():
            if isinstance(node, ast.Assign) and getattr(node.targets[0], "id", "") in names:
                yield from _texts_in(node.value, path)


def _calls_of(tree: ast.Module, names: set[str]) -> list[ast.Call]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.Call) and getattr(node.func, "id", "") in names]


def _template_of(text: ast.expr) -> str:
    if isinstance(text, ast.JoinedStr):
        return "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in text.values)
    return str(text.value) if isinstance(text, ast.Constant) else ""


@pytest.mark.slow
def test_error_texts_that_are_hashed_into_blocks_are_unchanged():
    recorded, current = set(json.loads(RECORDED.read_text(encoding="utf-8"))), _frozen_texts(_read_sources(NODE))
    current |= _texts_of_library_in_c()
    assert not recorded - current, (
        "These texts can be hashed into blocks, so nodes need them to replay existing worlds. Restore them, and do not "
        "remove them from texts.json. To change the wording, add a protocol version and keep the old text for the "
        "earlier versions."
    )
    assert not current - recorded, (
        "These texts are new. If one replaces an existing text in any place, restore the old wording. Otherwise add it "
        "to texts.json, or list its definition in this file if it can never be hashed into a block."
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "phrase"),
    [
        (f"{WORLD}kernel.py", "rules cannot make a helper leave"),
        (f"{WORLD}modules/execution.py", "the modules have used up what a step may cost"),
        (f"{WORLD}modules/execution.py", "no policy allows it"),
        (f"{WORLD}modules/capacity.py", "have governance raise the limit"),
        (f"{WORLD}modules/change_sets.py", "it subscribes to nothing"),
        (f"{WORLD}modules/change_sets.py", "or 'none"),
        (f"{WORLD}modules/governance.py", "has expired, or was settled before"),
        (f"{WORLD}payloads.py", "true or false"),
        ("agentworld_core/codec.py", "bytes exceed the limit of"),
        ("agentworld_sandbox/invocation.py", "the call used more than its fuel"),
        ("agentworld_sandbox/library/statistics.py", "at least one data point"),
        ("agentworld/migrations.py", "continues at each beat"),
        ("agentworld/tracebacks.py", "called from"),
        ("agentworld/values.py", "a float cannot be kept"),
    ],
)
def test_reworded_text_is_detected(path, phrase):
    source = (NODE / path).read_text(encoding="utf-8")
    reworded = source.replace(phrase, f"{phrase}x")
    assert _frozen_texts({path: reworded}) != _frozen_texts({path: source})


def test_kernel_imports_nothing_new_that_could_raise_a_hashed_error():
    """The kernel copies the message of any InvalidField or TooLarge from its checks into a block.

    Such a message could also come from a function outside WORLD, such as ``check_id``. The functions listed here raise
    neither error, except for the codec (see FROZEN_ERRORS) and two that never run during the execution of a block:
    ``manifest_of`` and ``parse_json``. Before you add one that does, add its file to FROZEN_ERRORS.
    """
    reviewed = {
        "bytes_up_to",
        "content_id",
        "dataclass",
        "decode",
        "decode_sorted",
        "decode_value",
        "decode_without_floats",
        "digest",
        "encode",
        "encode_at",
        "encode_nested",
        "encode_ordered",
        "encode_value",
        "encode_with",
        "fast_value",
        "find_float",
        "is_hash",
        "is_id",
        "is_key_id",
        "is_kind",
        "items_up_to",
        "key_id_of",
        "manifest_of",
        "may_hold_float",
        "may_hold_tuple",
        "message",
        "parse_finite",
        "parse_json",
        "sign",
        "signed_bytes",
        "sort_map",
        "verify_bytes",
    }
    imported = {
        alias.name
        for file in (NODE / WORLD).rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.ImportFrom)
        and (module := node.module or "").startswith("agentworld")
        and not module.startswith("agentworld_core.world")
        for alias in node.names
        if alias.name.islower()
    }
    assert imported <= reviewed
