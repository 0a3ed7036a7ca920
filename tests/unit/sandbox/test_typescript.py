"""The dice example in TypeScript gives byte-identical outputs to the same rules in C."""

import hashlib
import json
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import Value, decode_value, encode_value
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, ModuleCall
from agentworld_sandbox import WasmSandbox

EXAMPLES = Path(__file__).parents[3] / "examples" / "modules"
CHANCE = bytes(range(250, 256)) + bytes(26)
NOT_ON_A_DIE: tuple[Any, ...] = (0, 7, -1, 2**64 - 1, -(2**63), "3", None, True, b"3", [3], {"on": 3})


class Dice:
    """The dice module in C and in TypeScript, with their common state."""

    def __init__(self, sandbox: WasmSandbox):
        self.sandbox = sandbox
        self.state = b""
        self.manifests = {}
        for folder in ("dice", "typescript"):
            code = (EXAMPLES / folder / "dice.wasm").read_bytes()
            manifest = parse_manifest(json.loads((EXAMPLES / folder / "manifest.json").read_text()))
            assert manifest.wasm_hash == content_id(code)
            sandbox.check(code, manifest.exports)
            sandbox.load(manifest.wasm_hash, code)
            self.manifests[folder] = manifest

    def output(self, folder: str, given: Value) -> bytes:
        manifest = self.manifests[folder]
        limits = CallLimits(
            fuel=manifest.limits.max_gas,
            memory_bytes=manifest.limits.max_mem_bytes,
            output_bytes=manifest.limits.max_output_bytes,
        )
        call = ModuleCall(artifact=manifest.wasm_hash, entry="reduce", input=encode_value(given), limits=limits)
        return self.sandbox.call(call).output

    def call(self, noun: str, document: Value, **ctx: Value) -> Any:
        """Call both modules, assert that their outputs are equal, store the new state, and return the output."""
        given = {"ctx": {"chance": CHANCE, **ctx}, noun: encode_value(document), "state": self.state}
        one, other = self.output("dice", given), self.output("typescript", given)
        assert one == other, (decode_value(one), decode_value(other))
        answer: Any = decode_value(one)
        self.state = answer.get("new_state", self.state)
        return answer

    def bet(self, actor: str, on: Value) -> Any:
        action_id = content_id(f"{actor} {on!r}".encode())
        action = {"action_id": action_id, "actor_id": actor, "kind": "dice.bet", "payload": {"on": on, "über": [1]}}
        return self.call("action", action)

    def beat(self, number: int) -> Any:
        event = {"event_id": number, "tick": 7, "caused_by": "", "kind": "step.beat", "payload": {"beat": number}}
        return self.call("event", event)


def test_both_modules_accept_bets_and_throw_the_same_number(sandbox):
    dice = Dice(sandbox)
    assert dice.beat(1) == {}
    thrown = set()
    for throw in range(2, 40):
        for on in range(1, 7):
            assert dice.bet(f"agent-{on}", on)["result"] == on
        (emitted,) = dice.beat(throw)["emits"]
        number = emitted["payload"]["number"]
        assert emitted == {"kind": "dice.thrown", "payload": {"number": number, "winners": [f"agent-{number}"]}}
        thrown.add(number)
    assert thrown == set(range(1, 7))


def test_the_thrown_number_follows_the_algorithm_in_the_guide(sandbox):
    """The algorithm is SplitMix64, seeded with the first 8 bytes of ``chance`` plus the event id."""
    dice = Dice(sandbox)
    for event_id in (1, 2**40):
        dice.bet("ada", 1)
        drawn = (int.from_bytes(CHANCE[:8], "little") + event_id + 0x9E3779B97F4A7C15) % 2**64
        drawn = (drawn ^ drawn >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        drawn = (drawn ^ drawn >> 27) * 0x94D049BB133111EB % 2**64
        assert dice.beat(event_id)["emits"][0]["payload"]["number"] == 1 + (drawn ^ drawn >> 31) % 6


def test_in_a_seeded_world_both_modules_use_the_stream_of_python_rules(sandbox):
    dice = Dice(sandbox)
    for size in range(40, 130):  # the padding of SHA-256 depends on the size
        dice.bet("ada", 1)
        source = bytes(range(size))
        event = {"event_id": size, "kind": "step.beat", "payload": {}, "chance": source}
        word = int.from_bytes(hashlib.sha256(source + b"/dice/0").digest()[:8], "big")
        assert dice.call("event", event, module_id="dice")["emits"][0]["payload"]["number"] == 1 + word % 6


@pytest.mark.parametrize("on", NOT_ON_A_DIE, ids=repr)
def test_both_modules_refuse_a_bet_that_is_not_an_integer_from_1_to_6(sandbox, on):
    assert Dice(sandbox).bet("ada", on) == {"refuse": "on must be an integer from 1 to 6"}


def test_both_modules_refuse_a_second_bet_and_a_bet_at_a_full_table(sandbox):
    dice = Dice(sandbox)
    for number in range(256):
        dice.bet(f"{number:03}-{'x' * 59}", 1 + number % 6)
    assert dice.bet(f"000-{'x' * 59}", 5) == {"refuse": "your bet is on the table already"}
    assert dice.bet("late", 5) == {"refuse": "the table is full until the next beat"}
    assert len(dice.beat(1)["emits"][0]["payload"]["winners"]) >= 42


@pytest.mark.parametrize("folder", ["dice", "typescript"])
def test_both_modules_fail_with_a_message_if_they_get_no_random_seed(sandbox, folder):
    dice = Dice(sandbox)
    dice.bet("ada", 1)
    event = encode_value({"event_id": 1, "kind": "step.beat", "payload": {}})
    with pytest.raises(CallFailed) as caught:
        dice.output(folder, {"ctx": {}, "event": event, "state": dice.state})
    assert caught.value.text.endswith("a world with the rules 0 gives no chance")
