"""Random blocks with many actions, for comparing execution with and without batched module calls.

Run as a program with a range of seeds, it prints the digest and the number of module calls for each seed.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from typing import Any

from agentworld_core.codec import encode, encode_value
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope, EventSegment, ReceiptList
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.sandbox import CallFailed
from tests.unit.core.world.modules.governed import AUTHOR, LIMITS, FakeSandbox, GovernedWorld

BLOCKS = 4
ACTORS = ("ada", "bob", "eve")
EFFECTS = [{"kind": "mail.send", "params": 1, "cap_ref": "post"}]
BATCH_LIMITS = {**LIMITS, "max_batch": 16, "max_gas": 100_000, "max_mem_bytes": 2**20}
MODULES: dict[str, dict[str, Any]] = {
    "book": {
        "kind": "reducer",
        "subscriptions": [{"action_kinds": ["agent.*", "trade.*"], "stage": "post_action"}],
    },
    "door": {
        "kind": "reducer",
        "subscriptions": [
            {"action_kinds": ["agent.move"]},
            {"action_kinds": ["agent.move"], "stage": "post_action", "filters": [{"path": "/payload/to/0", "gt": 3}]},
        ],
    },
    "ear": {"kind": "reducer", "subscriptions": [{"event_kinds": ["talk.*"]}]},
    "gate": {"kind": "pure", "role": "rule", "subscriptions": [{"action_kinds": ["agent.move", "trade.*"]}]},
    "late": {"kind": "reducer", "subscriptions": [{"action_kinds": ["trade.*"]}]},
}


def program(seed: int, *, rules: int) -> Callable[[dict[str, Any]], Any]:
    """Return a fake module whose output is pseudo-random but depends only on the seed and the input.

    Most outputs are valid. A few calls trap, return malformed bytes, or request an effect without the capability.
    """

    def run(call_input: dict[str, Any]) -> Any:
        entropy = int(
            content_id(
                encode_value([seed, call_input.get("action"), call_input.get("event"), call_input.get("state")])
            ),
            16,
        )
        choice, entropy = entropy % 100, entropy // 100
        if choice < 2:
            raise CallFailed("trap", "whim")
        if choice < 4:
            return bytes([entropy % 256])
        output: dict[str, Any] = {}
        if "state" in call_input and choice < 80:
            output["new_state"] = encode_value(entropy % 1000)
        if choice % 3 == 0:
            output["emits"] = [{"kind": ("talk.a", "talk.b")[number % 2], "payload": number} for number in range(4)]
        if call_input["ctx"]["module_id"] == "gate" and choice < 25:
            verdict: dict[str, Any] = {"action_id": call_input["action"]["action_id"], "verdict": "deny"}
            if choice < 15:
                instead = {"kind": "agent.move", "payload": {"to": [entropy % 9, 0]}}
                verdict = {**verdict, "verdict": "modify", "override_action": instead}
            output["emits"] = [{"kind": "rule.decision", "payload": verdict}]
        if choice > 95:
            output["effects"] = EFFECTS
        if rules and 85 <= choice < 90 and "action" in call_input:
            output[("refuse", "result")[choice % 2]] = str(choice)
        return output

    return run


class RandomBlocks:
    """A world with five modules, and a generator of random actions for it. Both are determined by a seed."""

    def __init__(self, seed: int, sandbox: FakeSandbox | None = None, *, rules: int = 0):
        self._random = random.Random(seed)
        self.world = GovernedWorld(sandbox=sandbox, rules=rules)
        self.world.enter(*ACTORS)
        for name, fields in MODULES.items():
            self.world.install(name, program(seed, rules=rules), limits=BATCH_LIMITS, **fields)

    def digest(self) -> str:
        """Execute the random blocks and return a hash of their events, receipts and state roots."""
        parts = []
        for _ in range(BLOCKS):
            result = self.world.step(*[self.next_action() for _ in range(self._random.randrange(40))])
            parts += [encode(EventSegment(result.events)), encode(ReceiptList(result.receipts))]
            parts.append(f"{result.tree.root} {result.exhausted}".encode())
        assert replay_events(self.world.first, self.world.events) == self.world.tree
        return content_id(b"".join(parts))

    def next_action(self) -> ActionEnvelope:
        """Return a random signed action. A few are invalid, or are signed by an unregistered actor."""
        actor, number = self._random.choice(ACTORS), self._random.randrange(9)
        choices: list[tuple[str, str, dict[str, Any]]] = [
            *[(actor, "agent.move", {"to": [number, 0]})] * 5,
            *[(actor, "trade.offer", {"what": number})] * 5,
            (actor, "agent.move", {"to": number}),
            ("nobody", "trade.offer", {}),
            (AUTHOR, "resource.grant", {"agent_id": actor, "kind": "power", "amount": 1}),
        ]
        sender, kind, payload = self._random.choice(choices)
        action = self.world.signed(sender, kind, payload)
        if self._random.random() < 0.05:
            self.world.nonces[sender] -= 1  # the actor's next action reuses this nonce
        return action


def digest_of(seed: int, *, batches: bool = True, rules: int = 0) -> tuple[str, int]:
    """Return the digest of a seed's blocks and the number of module calls that they took."""
    sandbox = FakeSandbox()
    sandbox.batches = batches
    return RandomBlocks(seed, sandbox, rules=rules).digest(), len(sandbox.calls)


if __name__ == "__main__":
    for number in range(int(sys.argv[1]), int(sys.argv[2])):
        print(number, *digest_of(number))
