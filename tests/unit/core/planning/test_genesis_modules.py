"""Tests for resolving the modules and the parent state that ``spec.genesis`` references."""

import json
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.ledger.fork_state import export_fork_state
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.messages import genesis_module, pieces_of
from agentworld_core.planning.artifacts import (
    ArtifactSource,
    ResolvedModules,
    referenced_config_maps,
    references_blobs,
    resolve_modules,
)
from agentworld_core.planning.genesis import build_genesis
from agentworld_core.planning.immutable_fields import modules_differ_from_genesis
from agentworld_core.planning.topology import plan_world
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.core.ledger.test_genesis_modules import a_chain as module_world
from tests.unit.core.manifests.samples import world
from tests.unit.core.planning.test_genesis import keys, peer_ids

pytestmark = pytest.mark.quick


EXAMPLES = Path(__file__).parents[4] / "examples" / "modules"
CODE = (EXAMPLES / "counter" / "counter.wasm").read_bytes()
MANIFEST = json.loads((EXAMPLES / "counter" / "manifest.json").read_text())


def item(module_id: str = "counter", version: str = "1.0.0", **artifact: Any) -> dict[str, Any]:
    reference = artifact or {"configMapKeyRef": {"name": "counter", "key": "counter.wasm"}}
    return {"moduleId": module_id, "version": version, "artifact": reference}


def spec(*items: dict[str, Any]) -> GenesisSpec:
    return world(genesis={"modules": list(items) or [item()]}).spec.genesis


def source(name: str = "counter", /, **files: Any) -> dict[str, ArtifactSource]:
    """Return a ConfigMap source with these files. ``__`` in a file name stands for a dot; a dict is stored as JSON."""
    values = {
        key.replace("__", "."): json.dumps(value).encode() if isinstance(value, dict) else value
        for key, value in files.items()
    }
    return {name: ArtifactSource(f"ConfigMap {name}", values)}


GOOD = source(counter__wasm=CODE, manifest__json=MANIFEST)


def problem(found: ResolvedModules) -> InvalidField:
    assert len(found.problems) == 1, found.problems
    return found.problems[0]


def test_code_and_manifest_are_read_from_the_config_map():
    found = resolve_modules(spec(), config_maps=GOOD)
    assert found == ResolvedModules((genesis_module(MANIFEST, CODE),), ())
    assert referenced_config_maps(spec()) == ("counter",)


def test_manifest_can_be_named_after_the_code_and_omit_its_hash():
    own = {key: value for key, value in MANIFEST.items() if key != "wasm_hash"}
    found = resolve_modules(
        spec(), config_maps=source(counter__wasm=CODE, manifest__json=b"of another", counter__json=own)
    )
    assert found == ResolvedModules((genesis_module(MANIFEST, CODE),), ())


def test_blob_reference_is_resolved_by_content_id():
    blobs = spec(item(blob=content_id(CODE)))
    assert references_blobs(blobs)
    assert referenced_config_maps(blobs) == ()
    others = [*source("a", x=b"else").values(), *source("b", x=CODE, manifest__json=MANIFEST).values()]
    assert resolve_modules(blobs, config_maps={}, other_sources=others).modules == (genesis_module(MANIFEST, CODE),)
    missing = problem(resolve_modules(blobs, config_maps={}, other_sources=others[:1]))
    assert (missing.field, missing.value) == ("spec.genesis.modules[0].artifact.blob", content_id(CODE))
    assert missing.remedy is not None
    assert "agentworld.dev/artifact=true" in missing.remedy


def test_modules_are_sorted_by_id():
    other = {**MANIFEST, "module_id": "a"}
    maps = {**GOOD, **source("a", counter__wasm=CODE, counter__json=other)}
    where: dict[str, Any] = {"configMapKeyRef": {"name": "a", "key": "counter.wasm"}}
    found = resolve_modules(spec(item(), item("a", **where)), config_maps=maps)
    assert found == ResolvedModules((genesis_module(other, CODE), genesis_module(MANIFEST, CODE)), ())


def with_manifest(manifest: Any = MANIFEST, code: bytes = CODE) -> dict[str, ArtifactSource]:
    return source(counter__wasm=code, manifest__json=manifest)


MODULE = "spec.genesis.modules[0]"
INVALID_MODULES = {
    "no ConfigMap": ({}, f"{MODULE}.artifact.configMapKeyRef.name"),
    "no such key": (source(other=CODE), f"{MODULE}.artifact.configMapKeyRef.key"),
    "no manifest": (source(counter__wasm=CODE), f"{MODULE}.artifact"),
    "manifest is not JSON": (with_manifest(b"{"), "manifest.json"),
    "code too large": (with_manifest(code=CODE + bytes(2**22)), "ConfigMap counter, counter.wasm"),
    "manifest is not UTF-8": (with_manifest(b"\xff"), "manifest.json"),
    "manifest is a list": (with_manifest(b"[]"), "manifest.json"),
    "manifest too large": (with_manifest(b" " * 70_000), "manifest.json"),
    "unknown kind": (with_manifest({**MANIFEST, "kind": "x"}), "manifest.json.kind"),
    "code is not WebAssembly": (
        with_manifest({**MANIFEST, "wasm_hash": content_id(b"text")}, b"text"),
        f"{MODULE} (counter).code",
    ),
    "wrong code hash": (with_manifest(code=CODE + b"\0\2\1x"), "wasm_hash"),
    "other version": (with_manifest({**MANIFEST, "version": "2"}), f"{MODULE}.version"),
    "other module id": (with_manifest({**MANIFEST, "module_id": "x"}), f"{MODULE}.moduleId"),
    "limit too high": (
        with_manifest({**MANIFEST, "limits": {"max_emits": 1000}}),
        f"{MODULE} (counter).limits.max_emits",
    ),
    "unknown capability": (
        with_manifest({**MANIFEST, "required_caps": ["purse"]}),
        f"{MODULE} (counter).required_caps",
    ),
}


@pytest.mark.parametrize("case", INVALID_MODULES)
def test_invalid_module_is_reported_with_its_field_and_cause(case, text_snapshot):
    maps, field = INVALID_MODULES[case]
    found = problem(resolve_modules(spec(), config_maps=maps))
    assert str(found.field).endswith(field)
    assert str(found) == text_snapshot


def test_problems_of_all_modules_are_reported_together():
    where: dict[str, Any] = {"configMapKeyRef": {"name": "gone", "key": "x"}}
    found = resolve_modules(spec(item("a", **where), item("b", **where), item()), config_maps=GOOD)
    assert [str(item.field) for item in found.problems] == [
        f"spec.genesis.modules[{n}].artifact.configMapKeyRef.name" for n in (0, 1)
    ]


def test_modules_above_the_total_size_limit_are_rejected():
    padded = CODE + b"\0\x82\x80\x20\1x" + bytes(512 * 1024)
    assert len(padded) == len(CODE) + 4 + 2 + 512 * 1024
    maps: dict[str, ArtifactSource] = {}
    for name in ("a", "b"):
        manifest = {**MANIFEST, "module_id": name, "wasm_hash": content_id(padded)}
        maps |= source(name, x=padded, x__json=manifest)
    items = [item(name, configMapKeyRef={"name": name, "key": "x"}) for name in maps]
    assert resolve_modules(spec(items[0]), config_maps=maps).problems == ()
    found = problem(resolve_modules(spec(*items), config_maps=maps))
    assert found.field == "spec.genesis.modules"
    assert "917504" in str(found)


@pytest.mark.parametrize(
    ("artifact", "field"),
    [
        ({"blob": "x"}, "artifact.blob"),
        ({"blob": "0" * 64, "configMapKeyRef": {"name": "a", "key": "b"}}, "artifact"),
        ({"configMapKeyRef": {"name": "a"}}, "artifact.configMapKeyRef.key"),
        ({"configMapKeyRef": {"name": "../a", "key": "b"}}, "artifact.configMapKeyRef.name"),
        ({"configMapKeyRef": {"name": "a", "key": "b/c"}}, "artifact.configMapKeyRef.key"),
        ({"configMapKeyRef": {"name": "a", "key": "b", "optional": True}}, "artifact.configMapKeyRef.optional"),
        ({"url": "x"}, "artifact.url"),
    ],
)
def test_invalid_artifact_reference_is_rejected_with_its_field(artifact, field):
    with pytest.raises(InvalidManifest) as caught:
        world(genesis={"modules": [item(**artifact)]})
    assert f"spec.genesis.modules[0].{field}" in [violation.field for violation in caught.value.violations]


def test_genesis_cannot_be_built_until_its_modules_are_resolved():
    plan = plan_world(world(genesis={"modules": [item()]}), [], [])
    with pytest.raises(InvalidField, match=r"^spec\.genesis\.modules: "):
        build_genesis(plan, peer_ids(plan), keys(plan), created_at_ms=1)
    modules = resolve_modules(plan.world.spec.genesis, config_maps=GOOD).modules
    genesis = build_genesis(plan, peer_ids(plan), keys(plan), created_at_ms=1, modules=modules)
    assert genesis.modules == modules
    assert not modules_differ_from_genesis(plan.world.spec.genesis, genesis.modules)
    assert modules_differ_from_genesis(spec(item(version="2")), genesis.modules)


def test_parent_state_is_resolved_and_modules_are_checked_against_it(text_snapshot):
    chain = module_world()
    state, where = (
        encode(export_fork_state(chain.state)),
        {"configMapKeyRef": {"name": "past", "key": "aurora-4.state"}},
    )
    maps = {**GOOD, "past": ArtifactSource("ConfigMap past", {"aurora-4.state": state})}
    wanted = world("other", genesis={"state": where})
    assert referenced_config_maps(wanted.spec.genesis) == ("past",)
    found = resolve_modules(wanted.spec.genesis, config_maps=maps)
    assert found == ResolvedModules(pieces_of(state), ())
    plan = plan_world(wanted, (), ())
    own = {**keys(plan), "other-governance": keys(plan)["aurora-governance"]}
    genesis = build_genesis(plan, peer_ids(plan), own, created_at_ms=9_000, modules=found.modules)
    assert genesis.parameters.rules == MAX_PROTOCOL_VERSION
    again = world(genesis={"state": where, "modules": [item()]}).spec.genesis
    duplicate = str(problem(resolve_modules(again, config_maps=maps)))
    assert "1.0.0" in duplicate
    assert duplicate == text_snapshot


@pytest.mark.parametrize(
    ("data", "field"),
    [(b"text", "spec.genesis.state: ConfigMap past, s"), (None, "spec.genesis.state.configMapKeyRef.name")],
    ids=["invalid", "missing"],
)
def test_missing_or_invalid_parent_state_is_reported(data, field, text_snapshot):
    maps = {} if data is None else {"past": ArtifactSource("ConfigMap past", {"s": data})}
    wanted = world(genesis={"state": {"configMapKeyRef": {"name": "past", "key": "s"}}})
    found = problem(resolve_modules(wanted.spec.genesis, config_maps=maps))
    assert found.field == field
    assert str(found) == text_snapshot


def test_world_cannot_be_forked_from_its_own_state(text_snapshot):
    where = {"configMapKeyRef": {"name": "past", "key": "s"}}
    plan, state = plan_world(world(genesis={"state": where}), (), ()), encode(export_fork_state(module_world().state))
    with pytest.raises(InvalidField) as caught:
        build_genesis(plan, peer_ids(plan), keys(plan), created_at_ms=9_000, modules=pieces_of(state))
    assert str(caught.value) == text_snapshot
