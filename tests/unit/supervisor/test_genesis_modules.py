"""The supervisor finds the modules of a genesis in ConfigMaps among the manifests, or in files next to them."""

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.messages import GenesisModule, genesis_module
from agentworld_sandbox import WasmSandbox
from agentworld_supervisor.genesis_modules import find_modules
from agentworld_supervisor.manifests import ManifestSet, RefusedManifests, read_manifests

EXAMPLE = Path(__file__).parents[3] / "examples" / "modules" / "counter"
CODE = (EXAMPLE / "counter.wasm").read_bytes()
TEXT = (EXAMPLE / "manifest.json").read_text()
MODULE = genesis_module(json.loads(TEXT), CODE)
BY_NAME = {"configMapKeyRef": {"name": "counter", "key": "counter.wasm"}}
BY_HASH = {"blob": content_id(CODE)}


def world(artifact: dict[str, Any]) -> dict[str, Any]:
    module = {"moduleId": "counter", "version": "1.0.0", "artifact": artifact}
    return {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": "World",
        "metadata": {"name": "aurora"},
        "spec": {"genesis": {"modules": [module]}},
    }


def config_map(name: str = "counter", **fields: Any) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name},
        "data": {"manifest.json": TEXT},
        "binaryData": {"counter.wasm": base64.encodebytes(CODE).decode()},
        **fields,
    }


def read(folder: Path, *documents: dict[str, Any]) -> ManifestSet:
    for number, document in enumerate(documents):
        (folder / f"{number}.json").write_text(json.dumps(document))
    return read_manifests([folder / f"{number}.json" for number in range(len(documents))])


def found(reading: ManifestSet, folder: Path) -> tuple[tuple[GenesisModule, ...], tuple[InvalidField, ...]]:
    resource = reading.manifests[0].resource
    return find_modules(resource.spec.genesis, reading.config_maps, folder, sandbox=WasmSandbox.with_user_cache())  # type: ignore[union-attr]


def place(folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "counter.wasm").write_bytes(CODE)
    (folder / "counter.json" if folder.name == "flat" else folder / "manifest.json").write_text(TEXT)


def test_a_referenced_config_map_is_used_without_a_notice(tmp_path, text_snapshot):
    reading = read(tmp_path, world(BY_NAME), config_map(), config_map("another"))
    assert found(reading, tmp_path) == ((MODULE,), ())
    (notice,) = reading.notices
    assert notice.startswith(f"{tmp_path}/2.json: ConfigMap another ")
    assert notice == text_snapshot


def test_the_config_map_key_may_have_any_name(tmp_path):
    place(tmp_path / "counter")
    (tmp_path / "counter" / "counter.wasm").rename(tmp_path / "counter" / "code")
    reading = read(tmp_path, world({"configMapKeyRef": {"name": "counter", "key": "code"}}))
    assert found(reading, tmp_path) == ((MODULE,), ())


@pytest.mark.parametrize("fields", [{"data": [1]}, {"metadata": 1}, {"metadata": {"name": ["x"], "labels": 1}}])
def test_an_unreferenced_config_map_is_not_validated(tmp_path, fields):
    reading = read(tmp_path, world(BY_HASH), config_map(**fields))
    assert reading.config_maps == ()
    assert len(reading.notices) == 1


def test_a_config_map_takes_precedence_over_a_directory(tmp_path):
    (tmp_path / "counter").mkdir()
    assert found(read(tmp_path, world(BY_NAME), config_map()), tmp_path) == ((MODULE,), ())


@pytest.mark.parametrize(
    ("artifact", "module_dir", "manifest_dir"),
    [(BY_NAME, "counter", ""), (BY_HASH, "counter", ""), (BY_HASH, "elsewhere", ""), (BY_HASH, "flat", "flat")],
    ids=["name of the ConfigMap", "blob", "blob in any directory", "blob beside the manifest"],
)
def test_files_replace_a_config_map(tmp_path, artifact, module_dir, manifest_dir):
    place(tmp_path / module_dir)
    folder = tmp_path / manifest_dir
    assert found(read(folder, world(artifact)), folder) == ((MODULE,), ())


def test_a_blob_is_found_in_a_config_map_with_the_label(tmp_path):
    label = {"name": "x", "labels": {"agentworld.dev/artifact": "true"}}
    assert found(read(tmp_path, world(BY_HASH), config_map(metadata=label)), tmp_path) == ((MODULE,), ())
    bare = tmp_path / "bare"
    bare.mkdir()
    modules, problems = found(read(bare, world(BY_HASH), config_map()), bare)
    assert modules == ()
    assert [problem.field for problem in problems] == ["spec.genesis.modules[0].artifact.blob"]


def test_a_missing_module_is_reported_with_a_remedy(tmp_path, text_snapshot):
    modules, problems = found(read(tmp_path, world(BY_NAME)), tmp_path)
    assert modules == ()
    assert "kubectl create configmap counter" in str(problems[0])
    assert str(problems[0]) == text_snapshot


def test_a_module_that_the_wasm_engine_rejects_is_refused(tmp_path):
    body = CODE.rindex(b"\x0b")  # the end of the last function
    broken = CODE[:body] + b"\x00" + CODE[body + 1 :]
    manifest = {key: value for key, value in json.loads(TEXT).items() if key != "wasm_hash"}
    place(tmp_path / "counter")
    (tmp_path / "counter" / "counter.wasm").write_bytes(broken)
    (tmp_path / "counter" / "manifest.json").write_text(json.dumps(manifest))
    _, problems = found(read(tmp_path, world(BY_NAME)), tmp_path)
    assert "not valid WebAssembly" in str(problems[0])  # The rest of the message comes from wasmtime.


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"binaryData": {"counter.wasm": "!"}}, "binaryData.counter.wasm"),
        ({"data": {"a": 1}}, "data.a"),
        ({"data": [1]}, "data"),
    ],
)
def test_a_malformed_config_map_is_refused(tmp_path, fields, named):
    with pytest.raises(RefusedManifests) as caught:
        read(tmp_path, world(BY_NAME), config_map(**fields))
    assert [(item.subject, item.error.field) for item in caught.value.complaints] == [("ConfigMap counter", named)]
