"""``agentworld effect`` against a node whose module requests an external effect."""

import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agentworld_cli.app import FAILED
from agentworld_cli.commands import effect, proposal
from agentworld_client.effects import EffectWorker, read_params, waiting_effects
from agentworld_client.errors import ActionNotTaken
from agentworld_client.keys import save
from agentworld_client.submit import Agent
from agentworld_core.errors import HashMismatch, NotFound
from agentworld_core.world.modules.state_records import params_hash_of
from agentworld_node.node import Node
from tests.unit.cli.commands.test_proposal import approve_and_apply, done, gov
from tests.unit.cli.test_cli import Background, ada, background, default_gateway, invoke, material
from tests.unit.core.world.modules.governed import FakeSandbox, manifest
from tests.unit.node.material import WORLD, Material, signer
from tests.unit.node.running import RunningNode

__all__ = ["ada", "background", "effect", "gov", "material", "proposal"]

CODE = b"courier"
PARAMS = {"to": "x", "stamp": b"\x01\x02"}
SUBSCRIPTIONS = [
    {"action_kinds": ["mail.post"], "stage": "post_action"},
    {"event_kinds": ["effect.settled"], "filters": [{"path": "/payload/module_id", "eq": "courier"}]},
]


def courier(given: dict[str, Any]) -> Any:
    """Act as a reducer that requests a mail effect for each action and stores the last receipt as its state."""
    if "action" in given:
        return {"effects": [{"kind": "mail.send", "params": PARAMS, "cap_ref": "post", "ref": "letter"}]}
    told = given["event"]["payload"]
    return {"new_state": f"{told['ref']} {told['status']} {told['result']} {told['cost_cents']}".encode()}


@pytest.fixture
def running(background: Background, material: Material, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningNode]:
    sandbox = FakeSandbox()
    sandbox.add(CODE, courier)
    # `module publish` checks the code with this sandbox.
    monkeypatch.setattr("agentworld_sandbox.WasmSandbox.with_user_cache", lambda: sandbox)
    with default_gateway(background, material, monkeypatch, sandbox) as started:
        yield started


@pytest.fixture
def node(running: RunningNode, gov: tuple[str, str], ada: tuple[str, ...], tmp_path: Path) -> Node:
    """Return a node with the courier module active and one effect waiting for its receipt."""
    node = running.node
    given = manifest("courier", "", kind="reducer", subscriptions=SUBSCRIPTIONS, required_caps=["post"])
    del given["wasm_hash"]
    (tmp_path / "courier.wasm").write_bytes(CODE)
    (tmp_path / "courier.json").write_text(json.dumps(given))
    act = (*gov, "--agent", f"governance-{signer('gov').key_id[:12]}")
    assert done("effect", "list") == {"effects": []}
    assert invoke("submit", *act, "agent.register", '{"position": [0, 0]}').exit_code == 0
    grant = {
        "capability": "post", "kinds": ["mail.*"], "expires_tick": 0, "signers": [signer("worker").key_id]
    }  # fmt: skip
    rules = {"rules": [{"effect": "mail.*", "module": "courier", "decision": "allow", "reason": "letters"}]}
    words = ("capability.grant", json.dumps(grant), "policy.set", json.dumps(rules))
    assert invoke("submit", *act, *words).exit_code == 0
    done("module", "publish", tmp_path / "courier.wasm", "--manifest", tmp_path / "courier.json", *gov)
    approve_and_apply(1, gov)
    assert invoke("submit", *ada, "agent.register", '{"position": [0, 0]}', "mail.post", "{}").exit_code == 0
    return node


@pytest.fixture
def worker(tmp_path: Path) -> tuple[str, str]:
    path = tmp_path / "worker.pem"
    save(signer("worker"), path)
    return ("--key", str(path))


def memory(node: Node) -> bytes:
    return node.ledger.chain.tree.get(b"modstate/courier") or b""


def test_effect_is_shown_settled_once_and_its_receipt_reaches_the_module(node, worker, text_snapshot):
    (waiting,) = done("effect", "list")["effects"]
    assert (waiting["intent"], waiting["kind"], waiting["ref"]) == (1, "mail.send", "letter")
    shown = done("effect", "show", 1)
    assert shown["params"] == {"to": "x", "stamp": {"$hex": "0102"}}
    assert shown["params_hash"] == params_hash_of(PARAMS)
    assert "mail.send" in invoke("effect", "list").stdout
    assert '"$hex": "0102"' in invoke("effect", "show", 1).stdout
    receipt = '{"status": "done", "result": "posted", "cost_cents": 7}'
    settled = done("effect", "settle", 1, receipt, *worker)
    assert (settled["intent"], settled["status"], settled["height"]) == (1, "done", node.ledger.height)
    assert b"letter done posted 7" in memory(node)
    assert done("effect", "list") == {"effects": []}
    assert invoke("effect", "list").stdout == text_snapshot
    again = invoke("effect", "settle", 1, receipt, *worker)
    assert (again.exit_code, "not_found" in again.stderr) == (FAILED, True), again.output
    assert invoke("effect", "show", 1).exit_code == FAILED


def test_invalid_or_unauthorized_receipt_is_refused_and_a_failure_settles_the_effect(
    node, gov, worker, ada, text_snapshot
):
    for receipt, key, says in (
        ("{", worker, "RECEIPT"),
        ("[]", worker, "RECEIPT"),
        ('{"status": "done"}', worker, "RECEIPT"),
        ('{"status": "done", "result": 1, "more": 1}', worker, "RECEIPT"),
        ('{"status": "done", "result": 1, "cost_cents": -1}', worker, "RECEIPT.cost_cents"),
        ('{"status": "maybe", "result": 1}', worker, "receipt.status"),
        ('{"status": "done", "result": 1.5}', worker, "result is a float"),
        ('{"status": "done", "result": 1}', ada[:2], "unauthorized"),
    ):
        result = invoke("effect", "settle", 1, receipt, *key)
        assert (result.exit_code, says in result.stderr) == (FAILED, True), (receipt, result.output)
    assert memory(node) == b""

    told = invoke("effect", "settle", 1, '{"status": "failed", "result": null}', *gov)
    assert told.stdout.replace(f"height {node.ledger.height}", "height <height>") == text_snapshot
    assert b"letter failed None None" in memory(node)


def test_effect_worker_api_reads_parameters_and_settles_once(node, running, background):
    async def work() -> None:
        async with running.client() as client:
            (waiting,) = await waiting_effects(client)
            assert await read_params(client, waiting.intent, waiting.record) == PARAMS
            with pytest.raises(NotFound):
                await read_params(client, 2, waiting.record)
            with pytest.raises(HashMismatch):
                await read_params(client, 1, dataclasses.replace(waiting.record, params_hash="0" * 64))
            worker = EffectWorker(client, Agent(signer("worker"), world_id=WORLD, actor_id="worker"))
            await worker.register()
            await worker.register()
            taken = await worker.settle(1, status="done", result=[1, 2])
            assert taken["ok"] is True
            with pytest.raises(NotFound):
                await worker.settle(1, status="done", result=[1, 2])
            with pytest.raises(ActionNotTaken) as caught:
                await worker.bring(b"\x80")
            assert caught.value.code == "invalid_field"

    background.do(work())
    assert b"letter done [1, 2] None" in memory(node)
