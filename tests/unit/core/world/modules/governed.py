"""A test world with governance, and a fake sandbox whose modules are Python functions ("programs")."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import cbor2

from agentworld_core.codec import decode_value, encode, encode_value
from agentworld_core.errors import HashMismatch
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope, Receipt, WorldEvent
from agentworld_core.signing import sign
from agentworld_core.world.kernel import StepInput, StepResult, step
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, InvalidModule, ModuleCall
from agentworld_core.world.modules.state_records import (
    EffectRecord,
    ProposalCount,
    ProposalRecord,
    make_receipt,
    read_manifest,
)
from agentworld_core.world.state import StateDraft
from tests.unit.core.world.agents import WORLD, action, empty_world, register, signer

Program = Callable[[dict[str, Any]], Any]
AUTHOR, APPROVER = "author", "approver"
LIMITS = {
    "max_mem_bytes": 65536,
    "max_gas": 1000,
    "max_call_rate": 100,
    "max_output_bytes": 65536,
    "max_effects": 4,
    "max_emits": 4,
}


def failing(reason: str, text: str = "") -> Program:
    """Return a program that always fails with this reason code and this failure text."""

    def run(_given: dict[str, Any]) -> Any:
        raise CallFailed(reason, reason, text=text)

    return run


class FakeSandbox:
    """A sandbox that runs a registered Python function in place of each artifact's code.

    Tests control it with these attributes:

    - ``batches``: if false, every call of a batch entry traps.
    - ``rewrite_batch``: by artifact, a function that replaces the list of outputs of a batch.
    - ``fuel``: the fuel that a call uses for each action or event.
    - ``claims_loaded``: if true, ``has`` reports every artifact as loaded.
    - ``evictions``: this many further calls find that their artifact was just unloaded.
    """

    def __init__(self) -> None:
        self.programs: dict[str, Program] = {}
        self.loaded: set[str] = set()
        self.calls: list[ModuleCall] = []
        self.rewrite_batch: dict[str, Callable[[list[Any]], Any]] = {}
        self.batches = True
        self.fuel = 10
        self.claims_loaded = False
        self.evictions = 0

    def add(self, code: bytes, program: Program) -> str:
        """Register the program that stands in for the code, and return the code's content id."""
        artifact = content_id(code)
        self.programs[artifact] = program
        return artifact

    def check(self, code: bytes, entries: tuple[str, ...], *, instrumented: bool = True) -> None:
        if content_id(code) not in self.programs or "missing" in entries:
            raise InvalidModule("no program of that name")

    def has(self, artifact: str, *, instrumented: bool = True) -> bool:
        return self.claims_loaded or artifact in self.loaded

    def load(self, artifact: str, code: bytes, *, instrumented: bool = True) -> None:
        if content_id(code) != artifact:
            raise HashMismatch("another content id")
        self.check(code, ())
        self.loaded.add(artifact)

    def call(self, call: ModuleCall) -> CallResult:
        if self.evictions:
            self.evictions -= 1
            self.loaded.discard(call.artifact)
        if call.artifact not in self.loaded:
            raise KeyError(call.artifact)
        self.calls.append(call)
        call_input = decode_value(call.input)
        assert isinstance(call_input, dict)
        if call.entry.endswith("_batch"):
            return self._call_batch(call, call_input)
        for name in ("action", "event"):
            if name in call_input:
                call_input[name] = cbor2.loads(call_input[name])
        return CallResult(output=encoded(self.programs[call.artifact](call_input)), fuel_used=self.fuel)

    def _call_batch(self, call: ModuleCall, batch_input: dict[str, Any]) -> CallResult:
        """Run the program for each item of a batch as if it were called alone, and stop at the first failure."""
        if not self.batches:
            raise CallFailed("trap", "no batches")
        outputs: list[bytes] = []
        for item in single_inputs(batch_input):
            try:
                output = self.programs[call.artifact](item)
            except CallFailed:
                if not outputs:
                    raise
                break
            outputs.append(encoded(output))
            if isinstance(output, bytes):
                break  # raw bytes may be invalid, so the state for the next item is unknown
            if "state" in batch_input:
                batch_input["state"] = output.get("new_state", batch_input["state"])
        result: Any = self.rewrite_batch[call.artifact](outputs) if call.artifact in self.rewrite_batch else outputs
        return CallResult(output=encoded(result), fuel_used=self.fuel * len(outputs))


def encoded(output: Any) -> bytes:
    """Return the CBOR encoding of an output. Bytes are returned unchanged."""
    return output if isinstance(output, bytes) else encode_value(output)


def single_inputs(batch_input: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the input of a single call for each item of a batch.

    The state is read lazily, so the caller can update it between items.
    """
    kind = "action" if "actions" in batch_input else "event"
    for document in batch_input[f"{kind}s"]:
        item = cbor2.loads(document)
        number = str(item[f"{kind}_id"])
        ctx = {
            **batch_input["ctx"],
            "origin": {"kind": kind, "id": number},
            "trace_id": f"{kind}-{number}-{batch_input['ctx']['module_id']}",
        }
        yield {"ctx": ctx, kind: item, **({"state": batch_input["state"]} if "state" in batch_input else {})}


def manifest(module_id: str, artifact: str, **fields: Any) -> dict[str, Any]:
    """Return a manifest with generous limits, by default of a pure module for the pre_action stage of
    ``agent.move``.
    """
    kind = fields.get("kind", "pure")
    entry = {"reducer": "reduce", "pure": "call"}[kind]
    return {
        "module_id": module_id,
        "name": f"Module {module_id}",
        "version": "1.0.0",
        "kind": kind,
        "role": "domain",
        "wasm_hash": artifact,
        "interface_version": "wasm-1",
        "exports": [entry, f"{entry}_batch"],
        "subscriptions": [{"action_kinds": ["agent.move"]}],
        "required_caps": [],
        "limits": dict(LIMITS),
        **fields,
    }


class GovernedWorld:
    """A world with a sandbox and governance keys, by default those of AUTHOR and APPROVER.

    It keeps its initial state and all events, so that tests can replay them.
    """

    def __init__(
        self,
        *,
        sandbox: FakeSandbox | None = None,
        keys: tuple[str, ...] = (AUTHOR, APPROVER),
        rules: int = 0,
        beat_ms: int = 0,
    ):
        self.sandbox = sandbox or FakeSandbox()
        self.governance = Governance(tuple(signer(name).key_id for name in keys))
        self.first = self.tree = empty_world(rules=rules, beat_ms=beat_ms)
        self.height = self.time_ms = 0
        self.nonces: dict[str, int] = {}
        self.events: list[WorldEvent] = []
        assert all(self.codes(*[self.signed(name, "agent.register", {"position": [0, 0]}) for name in keys]))

    def signed(self, actor: str, kind: str, payload: Mapping[str, Any], *, key: str = "") -> ActionEnvelope:
        """Return an action signed with the actor's next nonce. For ``agent.register`` the payload is ignored."""
        nonce = self.nonces[actor] = self.nonces.get(actor, -1) + 1
        if kind == "agent.register":
            return register(actor, nonce, key=key)
        return action(actor, kind, payload, nonce, key=key)

    def next_input(self, actions: Sequence[ActionEnvelope], *, time_ms: int = 0) -> StepInput:
        """Advance the height and return the input of the next step. The time advances by 100 ms by default."""
        self.height += 1
        self.time_ms = time_ms or self.time_ms + 100
        return StepInput(
            height=self.height,
            time_ms=self.time_ms,
            prev_block_hash=content_id(f"block {self.height - 1}".encode()),
            actions=actions,
            governance=self.governance,
        )

    def step(self, *actions: ActionEnvelope, time_ms: int = 0) -> StepResult:
        """Execute one step with these actions. The time advances by 100 ms by default."""
        result = step(self.tree, self.next_input(actions, time_ms=time_ms), self.sandbox)
        self.tree = result.tree
        self.events.extend(result.events)
        return result

    def codes(self, *actions: ActionEnvelope) -> list[str]:
        """Execute one step and return the refusal code, or ``ok``, for each action."""
        return [receipt.code or "ok" for receipt in self.step(*actions).receipts]

    def do(self, actor: str, kind: str, payload: Mapping[str, Any]) -> Receipt:
        """Execute one step with one action and return its receipt."""
        return self.step(self.signed(actor, kind, payload)).receipts[0]

    def put(self, code: bytes) -> list[str]:
        """Upload code as an artifact and return the refusal code, or ``ok``, for each piece."""
        return self.codes(*[self.signed(AUTHOR, "artifact.put", piece) for piece in split_artifact(code)])

    def propose(self, changes: Mapping[str, Any]) -> int:
        """Create a proposal and return its number."""
        created = self.do(AUTHOR, "proposal.create", {"base": read_manifest(self.tree).hash, "changes": changes})
        assert created.ok, created
        count = ProposalCount.read(self.tree)
        assert count is not None
        return count.next - 1

    def decide(self, changes: Mapping[str, Any]) -> int:
        """Create, dry-run, approve and apply a proposal, and return its number."""
        number = self.approved(changes)
        receipt = self.do(AUTHOR, "proposal.apply", {"proposal": number})
        assert receipt.ok, (receipt, self.report(number))
        return number

    def approved(self, changes: Mapping[str, Any]) -> int:
        """Create, dry-run and approve a proposal, and return its number."""
        number = self.propose(changes)
        for actor, kind in ((AUTHOR, "shadow"), (APPROVER, "approve")):
            receipt = self.do(actor, f"proposal.{kind}", {"proposal": number})
            assert receipt.ok, (receipt, self.report(number))
        return number

    def report(self, number: int) -> dict[str, Any]:
        """Return the dry-run report of a proposal."""
        record = ProposalRecord.read(self.tree, number)
        assert record is not None
        return record.report

    def install(self, module_id: str, program: Program, **fields: Any) -> str:
        """Upload, register and activate a module, and return the content id of its artifact."""
        code = module_id.encode() + b" " + str(fields.get("version", "1.0.0")).encode()
        artifact = self.sandbox.add(code, program)
        assert self.put(code) == ["ok"]
        document = manifest(module_id, artifact, **fields)
        version = document["version"]
        self.decide({"register": [document], "activate": [{"module_id": module_id, "version": version}]})
        return artifact

    def enter(self, *names: str) -> None:
        """Register agents with these names."""
        assert self.codes(*[self.signed(name, "agent.register", {}) for name in names]) == ["ok"] * len(names)

    def move(self, name: str, x: int = 1) -> StepResult:
        """Execute one step in which an agent moves to (x, 0)."""
        return self.step(self.signed(name, "agent.move", {"to": [x, 0]}))

    def draft(self) -> StateDraft:
        """Return a draft on top of the current state."""
        return StateDraft(self.tree)


def a_receipt(world: GovernedWorld, intent: int, /, *, key: str, **fields: Any) -> bytes:
    """Return an encoded effect receipt, signed with the key of this name. ``fields`` override the correct values."""
    effect = EffectRecord.read(world.tree, intent) or EffectRecord("none", "mail.send", 1, "c", "0" * 64, 0)
    draft = make_receipt(effect, world_id=WORLD, intent=intent, status="done", result={"sent": True})
    return encode(sign(dataclasses.replace(draft, **fields), signer(key)))


def kinds(result: StepResult) -> list[str]:
    """Return the kinds of a step's events, except ``step.started`` and ``nonces.used``."""
    return [event.kind for event in result.events if event.kind not in ("step.started", "nonces.used")]


def payload_of(result: StepResult, kind: str) -> dict[str, Any]:
    """Return the payload of the step's only event of this kind."""
    payloads = [event.payload for event in result.events if event.kind == kind]
    assert len(payloads) == 1, [event.kind for event in result.events]
    assert isinstance(payloads[0], dict)
    return payloads[0]
