"""Tests of a World's genesis: modules and forked state from ConfigMaps, protocol version and state limit."""

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from agentworld.world import World
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.ledger.fork_state import embedded_state, export_fork_state
from agentworld_core.messages import genesis_module
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.operator.harness import Harness, built_once, mentioning

EXAMPLE = Path(__file__).parents[3] / "examples" / "modules" / "counter"
CODE = (EXAMPLE / "counter.wasm").read_bytes()
TEXT = (EXAMPLE / "manifest.json").read_text()
MODULE = genesis_module(json.loads(TEXT), CODE)
REFERENCE = {"configMapKeyRef": {"name": "counter", "key": "counter.wasm"}}


def config_map(
    name: str = "counter", *, code: bytes = CODE, text: str = TEXT, labels: dict[str, str] | None = None
) -> dict[str, Any]:
    """Return the result of ``kubectl create configmap NAME --from-file=counter.wasm --from-file=manifest.json``."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "default", "labels": labels or {}},
        "data": {"manifest.json": text},
        "binaryData": {"counter.wasm": base64.b64encode(code).decode()},
    }


def world_with_module(artifact: dict[str, Any] | None = None) -> Harness:
    """Return a harness with a World that has one genesis module and has not been reconciled yet."""
    harness = Harness()
    modules = [{"moduleId": "counter", "version": "1.0.0", "artifact": artifact or REFERENCE}]
    harness.apply("World", "aurora", validators={"replicas": 1}, genesis={"modules": modules})
    return harness


def put(harness: Harness, obj: dict[str, Any]) -> None:
    if ("ConfigMap", "default", obj["metadata"]["name"]) in harness.kube.objects:
        harness.kube.remove("ConfigMap", obj["metadata"]["name"])
    harness.kube.put(obj)


@built_once
async def running_with_module() -> Harness:
    harness = world_with_module()
    put(harness, config_map())
    await harness.settle()
    return harness


@pytest.mark.quick
async def test_genesis_embeds_the_modules_and_outlives_their_config_map():
    harness = await running_with_module()
    assert harness.world["phase"] == "Ready"
    assert harness.nodes.document is not None
    assert harness.nodes.document.modules == (MODULE,)
    assert harness.condition("World", "aurora", "FieldsEffective") == ("True", "AsExpected")

    known = harness.world["genesisHash"]
    harness.kube.remove("ConfigMap", "counter")
    harness.kube.remove("ConfigMap", "aurora-genesis")
    await harness.settle()
    assert (harness.world["phase"], harness.world["genesisHash"]) == ("Ready", known)
    assert harness.kube.read("ConfigMap", "aurora-genesis")["binaryData"], "it came back from the nodes, code and all"

    # The API server rejects this edit. If the operator sees it anyway, it must report it and change nothing.
    genesis = harness.kube.read("ConfigMap", "aurora-genesis")["binaryData"]
    put(harness, config_map())
    await harness.edit(genesis={"modules": [{"moduleId": "counter", "version": "2.0.0", "artifact": REFERENCE}]})
    assert "spec.genesis.modules" in harness.message("World", "aurora", "FieldsEffective")
    assert harness.kube.read("ConfigMap", "aurora-genesis")["binaryData"] == genesis


async def test_blob_is_looked_up_only_in_labeled_config_maps_also_after_an_operator_restart(text_snapshot):
    harness = world_with_module({"blob": content_id(CODE)})
    put(harness, config_map("unlabelled"))
    await harness.once()
    assert harness.message("World", "aurora", "Ready") == text_snapshot
    harness.restart()
    put(harness, config_map("labelled", labels={"agentworld.dev/artifact": "true"}))
    await harness.settle()
    assert harness.world["phase"] == "Ready"
    assert harness.nodes.document is not None
    assert harness.nodes.document.modules == (MODULE,)


@pytest.mark.parametrize(
    ("bad", "token"),
    [
        pytest.param(None, "kubectl create configmap", id="no_config_map"),
        pytest.param({**config_map(), "binaryData": {"counter.wasm": "!"}}, "ConfigMap counter", id="bad_base64"),
        pytest.param({**config_map(), "data": {}}, "manifest.json", id="no_manifest"),
    ],
)
async def test_invalid_module_config_map_is_reported_and_used_once_fixed(bad, token, text_snapshot):
    harness = world_with_module()
    if bad is not None:
        put(harness, bad)
    outcome = [await harness.once() for _ in range(3)][-1]
    assert harness.condition("World", "aurora", "Ready") == ("False", "InvalidGenesis")
    assert harness.condition("World", "aurora", "Initialized") == ("False", "InvalidGenesis")
    assert harness.condition("World", "aurora", "Progressing") == ("False", "InvalidGenesis")
    assert harness.world["phase"] == "Invalid"
    text = harness.message("World", "aurora", "Ready")
    assert mentioning(text, token, "spec.genesis.modules[0]") == text_snapshot
    events = harness.events("InvalidGenesis")
    assert len(events) == 1, "said once, not with every pass"
    assert events[0] == f"InvalidGenesis: {text}"
    assert "aurora-genesis" not in harness.kube.names("ConfigMap")
    assert harness.kube.names("Pod") == []
    assert outcome.requeue_seconds is not None, "nothing tells us when a ConfigMap of a person changes"

    put(harness, config_map())
    await harness.once()
    assert (harness.world["phase"], harness.condition("World", "aurora", "Initialized")[0]) == ("Starting", "True")


async def test_world_is_forked_from_the_state_in_a_config_map(text_snapshot):
    def past(data: bytes) -> dict[str, Any]:
        return {**config_map("past"), "data": {}, "binaryData": {"past.state": base64.b64encode(data).decode()}}

    harness = Harness()
    state = {"configMapKeyRef": {"name": "past", "key": "past.state"}}
    harness.apply("World", "aurora", validators={"replicas": 1}, genesis={"state": state})
    world = World(name="aurora")
    world.agent("ada")
    put(harness, past(encode(export_fork_state(world._chain.state))))
    await harness.once()
    assert harness.message("World", "aurora", "Ready") == text_snapshot
    first = export_fork_state(world.fork("atlantis")._chain.state)
    put(harness, past(encode(first)))
    await harness.settle()
    assert harness.world["phase"] == "Ready"
    assert harness.nodes.document is not None
    assert embedded_state(harness.nodes.document) == first
    assert harness.condition("World", "aurora", "FieldsEffective") == ("True", "AsExpected")


@pytest.mark.parametrize(
    ("spec", "version", "limit"),
    [
        ({}, MAX_PROTOCOL_VERSION, 0),
        ({"image": {"pullPolicy": "Always"}}, MAX_PROTOCOL_VERSION, 0),
        ({"image": {"repository": "registry.example/node", "tag": "own"}}, MAX_PROTOCOL_VERSION, 0),
        ({"image": {"tag": "newer"}, "genesis": {"rules": 5}}, 5, 0),
        ({"image": {"tag": "newer"}, "genesis": {"maxStateBytes": 2**33}}, MAX_PROTOCOL_VERSION, 2**33),
        ({"image": {"tag": "newer"}, "genesis": {"randomSeed": "7"}}, MAX_PROTOCOL_VERSION, 0),
    ],
)
async def test_the_protocol_version_of_a_new_world_does_not_depend_on_its_image(spec, version, limit):
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1}, **spec)
    await harness.once()
    assert harness.nodes.document is not None
    parameters = harness.nodes.document.parameters
    assert (parameters.rules, parameters.max_state_bytes) == (version, limit)


async def test_an_edited_state_limit_points_to_the_field_for_running_worlds(text_snapshot):
    harness = Harness()
    for limit in (2**30, 2**31):
        await harness.edit(validators={"replicas": 1}, genesis={"maxStateBytes": limit})
    message = harness.message("World", "aurora", "FieldsEffective")
    assert mentioning(message, "spec.governance.maxStateBytes") == text_snapshot
