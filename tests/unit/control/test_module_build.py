"""The build of a WorldModule's source, and the output that the operator reads from the build pod's log."""

import json

import pytest

from agentworld_control.modules.build import (
    MAX_OUTPUT_BYTES,
    BuildFailed,
    BuiltModule,
    NoBuildOutput,
    build_arguments,
    decode_build_output,
    encode_build_output,
    source_hash,
)
from agentworld_supervisor.module_build import build_source
from tests.counter import CODE, MANIFEST
from tests.unit.cli.test_cli import invoke

pytestmark = pytest.mark.quick


RULES = b"from agentworld import on\nimport rates\nSIGN = ''\n@on('town.pay')\ndef pay(state, action): pass\n"
TOWN = {"town.py": RULES, "rates.py": b"BASE = 1\n"}
COUNTER = {"counter.wasm": CODE, "manifest.json": json.dumps(MANIFEST).encode()}
OUTPUT = encode_build_output(BuiltModule(CODE, MANIFEST))


@pytest.mark.slow
def test_the_command_builds_the_same_module_from_files_saved_on_windows(tmp_path):
    for name, content in TOWN.items():
        (tmp_path / name).write_bytes(b"\xef\xbb\xbf" + content.replace(b"\n", b"\r\n"))
    parameters = {"SIGN": "$(HOME) $$"}
    arguments = build_arguments(str(tmp_path), "town.py", parameters)
    assert "$" not in "".join(arguments)
    assert decode_build_output(invoke(*arguments).output, "town") == build_source(TOWN, "town.py", parameters)
    (tmp_path / "rates.py").write_text("\nBASE = 1 // 0\n")
    result = invoke(*arguments)
    assert result.exit_code == 0
    with pytest.raises(BuildFailed, match=r'rates.py", line 2') as raised:
        decode_build_output(result.output, "town")
    assert raised.type is BuildFailed


def test_webassembly_gets_its_description():
    module = build_source({**COUNTER, "counter.description.json": b'{"about": "Counts."}'}, "counter.wasm", {})
    assert b"Counts." in module.code
    assert decode_build_output(encode_build_output(module).replace("\n", "\r\nwarning\n"), "counter") == module


@pytest.mark.parametrize(
    ("files", "entry", "parameters", "message"),
    [
        ({**TOWN, "town.py": b"\ndef (\n"}, "town.py", {}, 'town.py", line 2'),
        ({"town.py": RULES}, "town.py", {}, 'town.py", line 2.*rates'),
        (TOWN, "town.py", {"TAX": 1}, "TAX: is not a parameter of town.py"),
        (TOWN, "town.py", {"SIGN": 1}, "SIGN of town.py: must be"),
        (TOWN, "city.py", {}, "no file city.py.*rates.py, town.py"),
        ({"lib/town.py": RULES}, "town.py", {}, "not a file name"),
        (COUNTER, "counter.wasm", {"TAX": 1}, "remove spec.parameters"),
        ({"counter.wasm": CODE}, "counter.wasm", {}, "add counter.json"),
        ({**COUNTER, "manifest.json": b"{"}, "counter.wasm", {}, "^manifest.json: "),
    ],
)
def test_an_error_names_its_place(files, entry, parameters, message):
    with pytest.raises(BuildFailed, match=message):
        build_source(files, entry, parameters)


def test_missing_truncated_oversized_and_inconsistent_output_is_refused():
    wrong = [encode_build_output(BuiltModule(code, MANIFEST)) for code in (b"other", bytes(MAX_OUTPUT_BYTES))]
    for log in ("", b"\xff", OUTPUT[:-9], OUTPUT[:-10], OUTPUT + " " * MAX_OUTPUT_BYTES, *wrong):
        with pytest.raises(NoBuildOutput):
            decode_build_output(log, "counter")


def test_a_module_with_another_id_is_refused():
    with pytest.raises(BuildFailed, match="moduleId: counter"):
        decode_build_output(OUTPUT, "town")


def test_the_source_hash_covers_all_inputs_but_not_their_order():
    inputs = [(TOWN, "a", {}), (TOWN, "b", {}), (COUNTER, "a", {}), (TOWN, "a", {"A": 1}), (TOWN, "a", {"A": True})]
    assert len({source_hash(*item) for item in inputs}) == len(inputs)
    assert source_hash(dict(reversed(TOWN.items())), "a", {}) == source_hash(TOWN, "a", {})


def test_the_warnings_in_a_log_are_limited_and_validated():
    log = encode_build_output(BuiltModule(CODE, MANIFEST, warnings=("x" * 2000,) * 20))
    assert decode_build_output(log, "counter").warnings == ("x" * 1024,) * 16
    with pytest.raises(NoBuildOutput, match="warnings"):
        decode_build_output(encode_build_output(BuiltModule(CODE, MANIFEST, warnings=(1,))), "counter")
