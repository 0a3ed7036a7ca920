"""``agentworld module`` and ``agentworld proposal`` against a node that runs the example modules in wasmtime."""

import errno
import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agentworld.modules import engine
from agentworld_cli import local_worlds
from agentworld_cli.app import FAILED
from agentworld_cli.commands import proposal
from agentworld_client.keys import save
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.hashing import content_id
from agentworld_core.world.agent_keys import is_banned, read_registration
from agentworld_core.world.modules.capacity import state_limit
from agentworld_core.world.modules.fuel import fuel_limit_of
from agentworld_node.ledger.state_view import StateView
from agentworld_node.node import Node
from agentworld_supervisor import module_files
from tests.unit.cli.test_cli import Background, ada, background, default_gateway, invoke, lines, material
from tests.unit.node.material import Material, signer
from tests.waiting import eventually

pytestmark = pytest.mark.quick


__all__ = ["ada", "background", "material", "proposal"]  # imported for the fixtures and to register commands

EXAMPLES = Path(__file__).parents[4] / "examples/modules"
COUNTER = EXAMPLES / "counter/counter.wasm"
MANIFEST = EXAMPLES / "counter/manifest.json"


@pytest.fixture
def node(background: Background, material: Material, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    with default_gateway(background, material, monkeypatch, engine()) as running:
        yield running.node


@pytest.fixture
def gov(tmp_path: Path) -> tuple[str, str]:
    path = tmp_path / "governance.pem"
    save(signer("gov"), path)
    return ("--key", str(path))


@pytest.fixture
def here(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Register the node as a local world with its governance key, and return its address as a user would type it."""
    folder = tmp_path / "aurora"
    save(signer("gov"), folder / "keys" / "aurora-governance" / "g1.pem")
    world = local_worlds.LocalWorld("aurora", folder, True, f"http://127.0.0.1:{node.http_port}")
    monkeypatch.setattr(local_worlds, "local_worlds", lambda: [world])
    return f"localhost:{node.http_port}"


def done(*words: object) -> dict[str, Any]:
    """Run a command that must succeed, and return its JSON output."""
    result = invoke(*words, "--output", "json")
    assert result.exit_code == 0, result.output
    return dict(lines(result)[0])


def approve_and_apply(number: int, gov: tuple[str, str]) -> None:
    assert done("proposal", "dry-run", number, *gov)["status"] == "ok"
    assert done("proposal", "approve", number, *gov, "--agent", "second")["state"] == "approved"
    assert done("proposal", "apply", number, *gov)["state"] == "applied"


def count(node: Node) -> Any:
    found = node.ledger.chain.tree.get(b"modstate/counter")
    assert found is not None
    state = decode_value(found)
    assert isinstance(state, dict)
    return decode_value(state["state"])


@pytest.mark.slow
def test_module_is_published_called_upgraded_and_rolled_back(node, gov, ada, tmp_path, text_snapshot):
    assert invoke("module", "list").stdout == text_snapshot
    published = done("module", "publish", COUNTER, "--manifest", MANIFEST, *gov)
    assert published["proposal"] == 1
    refused = invoke("proposal", "apply", 1, *gov)
    assert (refused.exit_code, "not approved" in refused.stderr) == (FAILED, True), refused.output
    report = done("proposal", "dry-run", 1, *gov)
    assert (report["status"], report["changes"]) == ("ok", ["registers counter@1.0.0", "activates counter@1.0.0"])
    own = invoke("proposal", "approve", 1, *gov)
    assert (own.exit_code, "author" in own.stderr, "--agent second" in own.stderr) == (FAILED, True, True), own.output
    assert done("proposal", "approve", 1, *gov, "--agent", "second")["state"] == "approved"
    assert done("proposal", "apply", 1, *gov)["state"] == "applied"

    (active,) = done("module", "list")["modules"]
    assert (active["module_id"], active["version"], active["from"], active["wasm_hash"]) == (
        "counter",
        "1.0.0",
        "proposal 1",
        published["artifact"],
    )
    assert invoke("submit", *ada, "agent.register", '{"position": [0, 0]}').exit_code == 0
    assert invoke("submit", *ada, "counter.add", '{"by": 5}', "counter.add", '{"by": 2}').exit_code == 0
    assert count(node) == [7, 2]
    assert '{"$cbor": [7, 2]}' in invoke("inspect", "state", "modstate/counter").stdout
    shown = StateView.of(node.ledger.chain).read("modstate/counter", proof=False)
    assert (shown["state"], shown["value"]) == ([7, 2], {"state": encode_value([7, 2]).hex()})
    told = invoke("follow", "--from", 1, "--no-follow").stdout
    assert "module counter: counter.changed" in told
    unfiltered = invoke("follow", "--from", 1, "--no-follow", "--kind", "module.*").stdout
    # The first event that is shown of an action names it.
    hidden = sorted({line.partition("  [action")[0].strip() for line in unfiltered.splitlines()})
    hidden = [line for line in hidden if line not in told]
    assert hidden, "state changes are shown only on request"
    assert hidden == text_snapshot
    assert active["failed_calls"] == []

    newer = {**json.loads(MANIFEST.read_text()), "version": "1.1.0", "name": "A better total"}
    del newer["wasm_hash"]
    (tmp_path / "newer.json").write_text(json.dumps(newer))
    upgrade = done("module", "publish", COUNTER, "--manifest", tmp_path / "newer.json", *gov)
    assert upgrade == {"artifact": published["artifact"], "proposal": 2, "warnings": []}
    approve_and_apply(2, gov)
    assert done("module", "show", "counter")["manifest"]["version"] == "1.1.0"
    assert invoke("submit", *ada, "counter.add", '{"by": 1}').exit_code == 0
    assert count(node) == [8, 3]
    assert done("module", "publish", COUNTER, "--manifest", MANIFEST, *gov)["proposal"] == 3
    approve_and_apply(3, gov)
    assert done("module", "show", "counter")["manifest"]["version"] == "1.0.0", "a version is put into force again"
    assert done("module", "rollback", "counter", "--reason", "a mistake", *gov)["proposal"] == 4
    approve_and_apply(4, gov)
    assert done("module", "show", "counter")["manifest"]["version"] == "1.1.0"
    assert count(node) == [8, 3], "with the state that it had then"
    history = done("verify")["rules"]
    assert [item["version"] for item in history] == ["1.0.0", "1.1.0", "1.0.0", "1.1.0"]
    assert [item["to_height"] for item in history] == [*(item["from_height"] for item in history[1:]), None]
    (tmp_path / "other.json").write_text(json.dumps({**newer, "name": "Another"}))
    other = invoke("module", "publish", COUNTER, "--manifest", tmp_path / "other.json", *gov)
    assert (other.exit_code, other.stderr) == (FAILED, text_snapshot)
    assert [item["state"] for item in done("proposal", "list")["proposals"]] == ["applied"] * 4
    for words in (
        ("module", "list"),
        ("module", "show", "counter@1.0.0"),
        ("proposal", "list"),
        ("proposal", "show", 1),
    ):
        assert invoke(*words).exit_code == 0


@pytest.mark.slow
def test_each_step_prints_a_next_command_that_works(node, here, ada, text_snapshot):
    said = invoke("module", "publish", COUNTER, "--manifest", MANIFEST, "--gateway", here)
    steps = []
    while "next: agentworld " in said.stdout:
        words = shlex.split(said.stdout.partition("next: agentworld ")[2])
        steps.append(words[1])
        said = invoke(*words)
    assert (said.exit_code, said.stdout) == (0, "proposal 1 is applied\n"), said.output
    assert steps == ["dry-run", "approve", "apply"]
    refused = invoke("proposal", "list", "--gateway", here.replace("localhost", "http://127.0.0.1"))
    assert "applied" in refused.stdout
    other = invoke("module", "rollback", "counter", "--reason", "a mistake", "--key", ada[1])
    assert "--key" in other.stderr
    assert other.stderr == text_snapshot


def test_the_limits_are_changed_by_proposals(node, gov):
    refused = invoke("proposal", "state-limit", "256MB", *gov)
    assert refused.exit_code != 0
    assert "256Mi" in refused.output
    approve_and_apply(done("proposal", "state-limit", "1.5Gi", *gov)["proposal"], gov)
    assert state_limit(node.ledger.chain.tree) == 1536 * 1024 * 1024
    approve_and_apply(done("proposal", "fuel-limit", "20000000", *gov)["proposal"], gov)
    assert fuel_limit_of(node.ledger.chain.tree) == 20_000_000


@pytest.mark.slow
def test_module_list_reports_failed_calls(node, gov, ada, tmp_path, text_snapshot):
    manifest = json.loads(MANIFEST.read_text())
    manifest["limits"]["max_gas"] = 10
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    done("module", "publish", COUNTER, "--manifest", tmp_path / "manifest.json", *gov)
    approve_and_apply(1, gov)
    invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
    invoke("submit", *ada, "counter.add", '{"by": 5}')

    (active,) = done("module", "list")["modules"]
    says = "it needs more than its max_gas of 10: do less at once, or in parts at beats"
    assert active["failed_calls"] == [{"height": node.ledger.height, "code": "out_of_fuel", "detail": says}]
    assert (
        invoke("module", "list").stdout.splitlines()[-1].replace(f"height {node.ledger.height}", "height <height>")
        == text_snapshot
    )


@pytest.mark.slow
def test_failed_dry_run_reports_the_reasons_and_the_proposal_can_be_rejected(node, gov, tmp_path, monkeypatch):
    manifest = {
        **json.loads(MANIFEST.read_text()),
        "exports": ["reduce", "reduce_batch", "more"],
        "required_caps": ["mail"],
    }
    (tmp_path / "wrong.json").write_text(json.dumps(manifest))
    # Publish as version 0.2.0 does, which checks only the main export.
    monkeypatch.setattr(module_files, "parse_manifest", lambda _manifest: Mock(called_exports=("reduce",)))
    done("module", "publish", COUNTER, "--manifest", tmp_path / "wrong.json", *gov)
    assert done("proposal", "show", 1)["changes"]["register"] == [manifest]
    result = invoke("proposal", "dry-run", 1, *gov)
    assert result.exit_code == FAILED
    assert "CAPS_DENIED" in result.stdout
    assert "ABI_INCOMPATIBLE" in result.stdout
    assert done("proposal", "reject", 1, *gov, "--reason", "wrong manifest")["state"] == "rejected"
    shown = done("proposal", "show", 1)
    assert (shown["state"], shown["reason"]) == ("rejected", "wrong manifest")


def test_invalid_manifest_or_code_is_refused_before_anything_is_sent(node, gov, tmp_path):
    (tmp_path / "counter.c").write_text("int reduce;")
    for code, change, says in (
        (COUNTER, {"wasm_hash": "0" * 64}, "wasm_hash"),
        (COUNTER, {"kind": "actor"}, "manifest.kind"),
        (COUNTER, {"limits": {"max_gas": -1}}, "manifest.limits.max_gas"),
        (COUNTER, {"module_id": "Counter"}, "manifest.module_id"),
        (tmp_path / "counter.c", {"wasm_hash": content_id(b"int reduce;")}, "WebAssembly"),
    ):
        (tmp_path / "wrong.json").write_text(json.dumps({**json.loads(MANIFEST.read_text()), **change}))
        result = invoke("module", "publish", code, "--manifest", tmp_path / "wrong.json", *gov)
        assert (result.exit_code, says in result.stderr) == (FAILED, True), result.output
    assert node.ledger.height == 0


@pytest.mark.slow
def test_suspicious_subscription_gets_a_warning(node, gov, tmp_path, text_snapshot):
    kinds = ["agent.move", "agent.moved", "agent.*", "*", "counter.changed"]
    subscriptions = [{"event_kinds": kinds}, {"action_kinds": ["counter.*", "counter.add", "*"]}]
    manifest = {**json.loads(MANIFEST.read_text()), "subscriptions": subscriptions}
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    published = done("module", "publish", COUNTER, "--manifest", tmp_path / "manifest.json", *gov)
    wildcard, misspelled = messages = [warning["message"] for warning in published["warnings"]]
    assert ("counter.*" in wildcard, "agent.moved" in misspelled) == (True, True)
    assert messages == text_snapshot
    report = done("proposal", "dry-run", 1, *gov)
    assert (report["status"], report["warnings"]) == ("ok", published["warnings"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("module", "publish", "nowhere.wasm", "--manifest", str(MANIFEST)), "nowhere.wasm"),
        (("module", "publish", str(COUNTER), "--manifest", str(COUNTER)), "--manifest"),
        (("proposal", "approve", "7"), "7"),
        (("proposal", "create", str(MANIFEST)), "changes"),
    ],
    ids=["missing-module", "binary-manifest", "unknown-proposal", "invalid-changes"],
)
def test_invalid_file_or_proposal_number_is_reported(node, gov, words, says, text_snapshot):
    result = invoke(*words, *gov)
    assert (result.exit_code, says in result.stderr) == (FAILED, True), result.output
    assert result.stderr.replace(os.strerror(errno.ENOENT), "<ENOENT>") == text_snapshot


def test_non_governance_key_is_refused_before_anything_is_sent(node, ada, text_snapshot):
    result = invoke("module", "publish", COUNTER, "--manifest", MANIFEST, "--key", ada[1])
    assert (result.exit_code, result.stderr) == (FAILED, text_snapshot)
    assert node.ledger.height == 0


def test_unknown_module_or_proposal_and_missing_key_are_reported(node):
    for words, says in (
        (("module", "show", "nothing"), "not_found"),
        (("proposal", "show", "3"), "not_found"),
        (("proposal", "create", MANIFEST), "--key: is required"),
    ):
        result = invoke(*words)
        assert (result.exit_code, says in result.stderr) == (FAILED, True), result.output


@pytest.mark.slow
def test_a_proposal_assigns_a_key_and_bans_an_agent_whose_objects_vanish_in_an_idle_world(
    node, gov, background, tmp_path
):
    save(signer("eve"), tmp_path / "eve.pem")
    for kind, payload in (("agent.register", {"position": [0, 0]}), ("object.create", {"object_id": "a", "data": 1})):
        done("submit", "--key", tmp_path / "eve.pem", "--agent", "eve", kind, json.dumps(payload))
    key, file = signer("new").public_key, tmp_path / "changes.json"
    file.write_text(json.dumps({"agent_keys": {"ada": signer("new").key_id}}))
    assert "changes.agent_keys.ada: is not a public key" in invoke("proposal", "create", file, *gov).output
    file.write_text(json.dumps({"agent_keys": {"ada": key.hex(), "eve": None}}))
    done("proposal", "create", file, *gov)
    assert done("proposal", "show", 1)["changes"] == json.loads(file.read_text())
    for words in (("show", 1), ("dry-run", 1, *gov), ("approve", 1, "--agent", "second", *gov)):
        assert "bans the agent" in " ".join(invoke("proposal", *words).output.split()), words
    assert "as the agent ada; 1 more" in " ".join(invoke("proposal", "list").output.split())
    done("proposal", "apply", 1, *gov)
    background.do(eventually(lambda: node.ledger.chain.tree.get(b"object/a") is None))
    tree = node.ledger.chain.tree
    assert (read_registration(tree, "ada").public_key, is_banned(tree, "eve")) == (key, True)
