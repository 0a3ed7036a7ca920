"""A world with the example modules gives the same results in the real sandbox with and without batched calls."""

import json
import random
from typing import Any

import pytest

from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope, EventSegment, ReceiptList
from agentworld_core.world.kernel import replay_events, step
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, ModuleCall
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_sandbox import WasmSandbox
from tests.effort import few_of
from tests.unit.core.world.modules.governed import AUTHOR, GovernedWorld
from tests.unit.sandbox.test_examples import FOLDER

ACTORS = ("ada", "bob", "eve")


class SandboxWithoutBatches(WasmSandbox):
    """A sandbox in which every batch call traps, so that the kernel falls back to single calls."""

    def call(self, call: ModuleCall) -> CallResult:
        if call.entry.endswith("_batch"):
            raise CallFailed("trap", "no batches")
        return super().call(call)


class CountingSandbox(WasmSandbox):
    """A sandbox that counts its calls."""

    calls = 0

    def call(self, call: ModuleCall) -> CallResult:
        self.calls += 1
        return super().call(call)


class ExampleWorld(GovernedWorld):
    """A world in which the counter, gatekeeper and market modules are active."""

    def __init__(self, sandbox: WasmSandbox):
        self.wasm = sandbox
        super().__init__(rules=MAX_PROTOCOL_VERSION)
        self.enter(*ACTORS)
        for name in ("counter", "gatekeeper", "market"):
            for piece in split_artifact((FOLDER / name / f"{name}.wasm").read_bytes()):
                assert self.do(AUTHOR, "artifact.put", piece).ok
            manifest = json.loads((FOLDER / name / "manifest.json").read_text())
            active = {"module_id": name, "version": manifest["version"]}
            self.decide({"register": [manifest], "activate": [active]})
        for name in ACTORS:
            for kind, amount in (("electricity", 40), ("data", 20), ("hardware", 5)):
                assert self.do(AUTHOR, "resource.grant", {"agent_id": name, "kind": kind, "amount": amount}).ok

    def step(self, *actions: ActionEnvelope) -> Any:
        result = step(self.tree, self.next_input(actions), self.wasm)
        self.tree = result.tree
        self.events.extend(result.events)
        return result

    def some_action(self, chance: random.Random) -> ActionEnvelope:
        actor, number = chance.choice(ACTORS), chance.randrange(-2000, 2000)
        choices: list[tuple[str, dict[str, Any]]] = [
            *[("counter.add", {"by": number})] * 4,
            *[("agent.move", {"to": [number, number]})] * 4,
            ("counter.add", {"by": "a lot"}),
            ("message.send", {"to": chance.choice(ACTORS), "body": "x" * (abs(number) // 6)}),
            ("message.send", {"to": "nobody", "body": 7}),
            ("object.create", {"object_id": f"lamp-{number}", "data": 1}),
            ("market.join", {}),
            ("market.sell", {"amount": abs(number) // 200, "price": 3}),
            ("market.buy", {"amount": abs(number) // 200, "price": 4}),
        ]
        kind, payload = chance.choice(choices)
        return self.signed(actor if chance.random() > 0.03 else "nobody", kind, payload)


def history(sandbox: WasmSandbox, seed: int) -> str:
    """Execute the random blocks of a seed, and return a hash of their events, receipts and state roots."""
    chance = random.Random(seed)
    world = ExampleWorld(sandbox)
    parts = []
    for _ in range(3):
        result = world.step(*[world.some_action(chance) for _ in range(chance.randrange(80))])
        parts += [encode(EventSegment(result.events)), encode(ReceiptList(result.receipts)), result.tree.root.encode()]
    assert replay_events(world.first, world.events) == world.tree
    return content_id(b"".join(parts))


@pytest.mark.parametrize("seed", few_of(range(3), 0, 1))
def test_the_example_modules_give_the_same_results_with_and_without_batches(seed):
    batched = CountingSandbox()
    first, calls = history(batched, seed), batched.calls
    assert history(SandboxWithoutBatches(), seed) == history(batched, seed) == first
    assert batched.calls == 2 * calls
