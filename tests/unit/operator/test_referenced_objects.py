"""Tests that a change of a user's ConfigMap or Secret takes effect or is reported."""

import base64

import pytest

from agentworld_client.keys import generate
from agentworld_core.ids import peer_id_of
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.messages import pieces_of
from agentworld_core.planning.artifacts import ArtifactSource, find_changed_artifacts
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness
from tests.unit.operator.test_genesis_modules import CODE, TEXT, config_map, put, running_with_module

EFFECTIVE = ("World", "aurora", "FieldsEffective")


@pytest.mark.parametrize(
    "change",
    [{"code": CODE + b"\0\2\1x"}, {"text": TEXT.replace("counter.add", "counter.sum")}],
    ids=["code", "manifest"],
)
async def test_a_changed_genesis_module_is_reported_until_its_config_map_is_deleted(change):
    harness = await running_with_module()
    await harness.once()
    put(harness, config_map(text=TEXT.replace("\n", "\r\n")))
    assert await harness.needs_reconcile()
    await harness.once()
    assert harness.condition(*EFFECTIVE)[0] == "True", "only the formatting has changed"
    put(harness, config_map(**change))
    await harness.once()
    assert harness.condition(*EFFECTIVE) == ("False", "ConfigMapChanged")
    assert "counter.wasm or its manifest in ConfigMap counter" in harness.message(*EFFECTIVE)
    harness.kube.remove("ConfigMap", "counter")
    assert (await harness.once()).requeue_seconds is None
    assert harness.condition(*EFFECTIVE)[0] == "True"


@pytest.mark.parametrize(("content", "expected"), [(b"old", ()), (b"new", ("state in ConfigMap fork",))])
def test_a_changed_initial_state_is_found(content, expected):
    spec = GenesisSpec(state={"configMapKeyRef": {"name": "fork", "key": "state"}})
    config_maps = {"fork": ArtifactSource("ConfigMap fork", {"state": content})}
    assert find_changed_artifacts(spec, pieces_of(b"old"), config_maps=config_maps) == expected


async def test_the_secret_of_a_signing_key_is_followed():
    harness = Harness()
    harness.kube.put(secret("mine", private_pem=generate().pem()))
    harness.apply("MembershipKey", "aurora-0", world="aurora", validator="aurora-0", secretRef={"name": "mine"})
    await harness.edit(validators={"replicas": 1})
    assert not await harness.needs_reconcile()
    harness.kube.remove("Secret", "mine")
    assert await harness.needs_reconcile()


async def test_a_users_network_identity_is_used_and_follows_its_secret():
    harness, first, replacement = Harness(), generate(), generate()
    harness.kube.put(secret("mine", identity_pem=first.pem()))
    harness.apply("Validator", "extra", world="aurora", identity={"secretRef": {"name": "mine"}})
    await harness.edit(validators={"replicas": 3})
    assert (harness.status("Validator", "extra")["peerId"], "extra" in harness.members) == (
        peer_id_of(first.public_key),
        True,
    )
    harness.kube.merge("Secret", "mine", {"data": {"identity.pem": base64.b64encode(replacement.pem()).decode()}})
    assert await harness.needs_reconcile()
    await harness.settle()
    peer_id = peer_id_of(replacement.public_key)
    assert harness.nodes.nodes["extra"].peer_id == peer_id
    assert peer_id in [member.peer_id for member in harness.nodes.chain[-1].members]
