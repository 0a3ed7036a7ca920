"""Tests that content which cannot be decoded, in a ConfigMap, a Secret or an annotation, does not fail a reconcile."""

from typing import Any

import pytest

from agentworld_core.errors import InvalidField
from agentworld_operator.plan.restarts import RESTART_REQUESTS
from agentworld_operator.resources.objects import RESTORED_FROM, to_base64
from tests.unit.operator.harness import Harness, running

DEEP = b"[" * 5000 + b"]" * 5000
CONTENTS = {"deep": DEEP, "deep map": b'{"a":' * 900 + b"1" + b"}" * 900, "binary": b"\xff\xfe\x81" * 9}
ENTRIES = ("bad", "manifest.json", "ca.crt", "token", "tls.crt", "tls.key", "private.pem", "identity.pem")
NAMED = {"name": "bad"}
ENTRY = {"name": "bad", "key": "bad"}
MODULE = {"moduleId": "counter", "version": "1.0.0", "artifact": {"configMapKeyRef": ENTRY}}
REFERENCES: dict[str, tuple[str, str, dict[str, Any]]] = {
    "module": ("World", "aurora", {"genesis": {"modules": [MODULE]}}),
    "state": ("World", "aurora", {"genesis": {"state": {"configMapKeyRef": ENTRY}}}),
    "ca": ("World", "aurora", {"trust": {"caBundle": {"configMapKeyRef": NAMED}}}),
    "tls": ("World", "aurora", {"gateway": {"tls": {"secretRef": NAMED}}}),
    "token": (
        "World",
        "aurora",
        {"gateway": {"access": {"tokens": [{"name": "a", "role": "Read", "secretRef": NAMED}]}}},
    ),
    "key": ("MembershipKey", "aurora-0", {"world": "aurora", "validator": "aurora-0", "secretRef": NAMED}),
    "identity": ("Validator", "extra", {"world": "aurora", "identity": {"secretRef": NAMED}}),
}


@pytest.mark.parametrize("content", [*CONTENTS, "not base64"])
@pytest.mark.parametrize("reference", REFERENCES)
async def test_bad_content_in_a_referenced_object_is_reported_with_its_name(reference, content):
    harness = Harness()
    entries = dict.fromkeys(ENTRIES, to_base64(CONTENTS[content]) if content in CONTENTS else "?!")
    for kind, field in (("Secret", "data"), ("ConfigMap", "binaryData")):
        metadata = {**NAMED, "namespace": "default"}
        harness.kube.put({"apiVersion": "v1", "kind": kind, "metadata": metadata, field: entries})
    harness.apply("World", "aurora", validators={"replicas": 1})
    kind, name, spec = REFERENCES[reference]
    harness.apply(kind, name, **spec)
    await harness.once()
    await harness.once()
    messages = " ".join(row["message"] for row in harness.world["conditions"])
    assert "ConfigMap bad" in messages or "Secret bad" in messages


async def test_deep_json_in_the_objects_of_a_world_is_replaced():
    harness = await running(1, gateway={"access": {"tokens": [{"name": "team", "role": "Submit"}]}})
    files = dict(harness.kube.read("ConfigMap", "aurora-config")["data"])
    harness.kube.merge("ConfigMap", "aurora-config", {"data": dict.fromkeys(files, DEEP.decode())})
    harness.kube.merge("Secret", "aurora-access", {"data": {"access.json": to_base64(DEEP)}})
    harness.kube.merge("ConfigMap", "aurora-genesis", {"metadata": {"annotations": {RESTART_REQUESTS: DEEP.decode()}}})
    await harness.settle()
    assert (harness.world["phase"], harness.kube.read("ConfigMap", "aurora-config")["data"]) == ("Ready", files)


async def test_a_damaged_record_of_a_restore_is_named():
    harness = await running(1)
    harness.kube.merge("ConfigMap", "aurora-genesis", {"metadata": {"annotations": {RESTORED_FROM: DEEP.decode()}}})
    with pytest.raises(InvalidField, match=f"{RESTORED_FROM} of ConfigMap aurora-genesis"):
        await harness.once()
