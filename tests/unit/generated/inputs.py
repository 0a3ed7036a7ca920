"""Random input for a world: payloads at the limits, module outputs, and sequences of governance actions.

The block hashes in `released_hashes.json` depend on every draw that is made here for protocol versions 0 to 3. Draws
for a later version must therefore be made only in scenarios that reach that version.
"""

from __future__ import annotations

import random
from typing import Any, NamedTuple

from agentworld_core.codec import encode, encode_value
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id, digest
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_core.world.state import MAILBOX_LIMIT, ROWS, AgentRecord
from agentworld_core.world.tree import Tree
from tests.unit.generated.echo_module import ACTION_ID, build_request, compile_echo
from tests.unit.generated.rule_script import ACTION_RULES

try:
    from agentworld_core.world.modules import state_records
except ImportError:  # the module's name in release 0.1.0, with which `world.py` must also run
    from agentworld_core.world.modules import records as state_records

WORLD = "w"
AUTHOR, APPROVER = "gov0", "gov1"
NAMES = ["ada", "bob", "c", "0", "a" * 63, "a" * 62 + "b", "a-b"]
COORDINATES = [0, 1, -1, 15, 16, -17, 255, 2**32, 2**53 - 1, -(2**53) + 1]
NUMBERS = [*COORDINATES, 2**53, 2**63 - 1, -(2**63), 2**64 - 1]
SHORT_TEXTS = ["", "a", "/", "a/", "{}", "\0", "\n", "é", "\U0010ffff", "helper", "ada"]
TEXTS = [*SHORT_TEXTS, "x" * 256, "\U0001f600" * 256]
STATE_LIMITS = [64 * 1024, 96 * 1024, 160 * 1024]

# The id and the subscription of each echo module, by its number.
MODULE_IDS = ["m", "gate", "ear", "z" * 63]
SUBSCRIPTIONS = [
    {"action_kinds": ["x.*", "agent.*", "object.*"], "stage": "post_action"},
    {"action_kinds": ["*", "x.*"], "stage": "pre_action"},
    {"event_kinds": ["*", "step.beat", "module.rows_changed"]},
    {"event_kinds": ["e.*", "effect.*"]},
]
GATE = 1
LISTENERS = [2, 3]


class Request(NamedTuple):
    """An action before it is signed."""

    actor_id: str
    kind: str
    payload: dict[str, Any]


def key_of(name: str) -> Ed25519Signer:
    """Return the key of an agent. AUTHOR and APPROVER share the governance key."""
    return Ed25519Signer(digest(b"gov" if name in (AUTHOR, APPROVER) else name.encode()))


class Inputs:
    """Draws input that mostly makes sense in the current state, so that it gets past the first checks.

    `version` is the current protocol version. With `bounded_state` the input includes the features of version 4, also
    while the world still has an earlier version. `agent_keys` does the same for version 5.
    """

    def __init__(
        self,
        rng: random.Random,
        *,
        version: int,
        has_script: bool,
        batches: bool,
        bounded_state: bool,
        agent_keys: bool,
    ):
        self.version = version
        self._rng = rng
        self._pick = rng.choice
        self._has_script = has_script
        self._batches = batches
        self._bounded_state = bounded_state
        self._agent_keys = agent_keys

    def block(self, tree: Tree) -> list[Request]:
        """Return the actions of one block."""
        absent = [name for name in (AUTHOR, APPROVER, *NAMES) if AgentRecord.read(tree, name) is None]
        requests = [Request(name, "agent.register", {"position": [0, 0]}) for name in absent]
        for _ in range(self._pick([1, 4, 12, 40])):
            try:
                requests += self._requests(tree)
            except AgentWorldError:
                continue  # a module output with a value that has no encoding
        if self._bounded_state:
            requests += self._state_size_requests(tree)
        if self._agent_keys:
            position = self._rng.randrange(len(requests))
            requests[position:position] = self._key_requests(tree)
        return requests

    def _requests(self, tree: Tree) -> list[Request]:
        chance, actor = self._rng.random(), self._pick(NAMES)
        if chance < 0.12:
            return self._governance(tree)
        if chance < 0.35:
            return [Request(actor, *self._built_in_action())]
        if chance < 0.352:
            return [Request(actor, "message.send", {"to": "bob", "body": n}) for n in range(MAILBOX_LIMIT + 2)]
        if chance < 0.7 and self._has_script:
            key = self._pick([*NAMES, *SHORT_TEXTS, "k" * 104])
            payload = {"k": key, "v": self._value(), "n": self._pick([*range(60), 255])}
            return [Request(actor, f"s.r{self._rng.randrange(ACTION_RULES)}", payload)]
        numbers = self._rng.sample(range(len(MODULE_IDS)), self._pick([1, 1, 2]))
        echoes = [self._echo_request(number) for number in numbers]
        if self._rng.random() < 0.25:
            return [Request(actor, "object.update", {"object_id": "ada", "data": echoes})]
        return [Request(actor, "x.do", {"o": echoes})]

    def _built_in_action(self) -> tuple[str, dict[str, Any]]:
        pick = self._pick
        position = [pick(COORDINATES), pick(COORDINATES)]
        actions = [
            ("agent.register", {"position": position}),
            ("agent.register", {"position": [0, 0]}),
            ("agent.move", {"to": position}),
            ("agent.leave", {}),
            ("object.create", {"object_id": pick(NAMES), "data": self._value()}),
            ("object.update", {"object_id": pick(NAMES), "data": self._value()}),
            ("object.delete", {"object_id": pick([*NAMES, "", 7])}),
            ("message.send", {"to": pick(NAMES), "body": self._value()}),
            ("mailbox.clear", {"up_to": pick(NUMBERS)}),
            ("x.do", {"v": self._value()}),
        ]
        return pick(actions)

    def _value(self, depth: int = 0) -> Any:
        """Return a value, often just below or above a limit of size or nesting."""
        rng = self._rng
        shape = rng.choice(["scalar"] * 5 + ["nested", "long", "map", "list"]) if depth < 2 else "scalar"
        if shape == "nested":
            value = rng.choice([0, [], {}])
            for _ in range(rng.randint(9, 16)):
                value = rng.choice([[value], {"a": value}])
            return value
        if shape == "long":
            return "x" * (rng.choice([1024, 4096, 16384]) - rng.randint(0, 5))
        if shape == "map":
            return {rng.choice(TEXTS): self._value(depth + 1) for _ in range(rng.randint(0, 3))}
        if shape == "list":
            return [self._value(depth + 1) for _ in range(rng.randint(0, 3))]
        return rng.choice([None, True, rng.choice(NUMBERS), rng.choice(TEXTS), b"\xff" * rng.randint(0, 3)])

    # Modules

    def module(self, module_id: str, version: str, number: int) -> tuple[dict[str, Any], bytes]:
        """Return manifest and code of the echo module with this number."""
        code = compile_echo(number, reads=self.version >= ROWS)
        limits = {"max_mem_bytes": 2**20, "max_gas": 10**7, "max_call_rate": 4096, "max_output_bytes": 2**18}
        limits |= {"max_emits": 64, "max_effects": 16}
        if self.version >= ROWS:
            limits["max_rows"] = self._pick([5, 10**6])
        if self._batches:
            limits["max_batch"] = self._pick([2, 8, 4096])
        manifest = {
            "module_id": module_id,
            "name": "echo",
            "version": version,
            "kind": "reducer",
            "interface_version": "wasm-1",
            "role": self._pick(["rule", "domain"]),
            "wasm_hash": content_id(code),
            "exports": ["reduce", "reduce_batch"],
            "limits": limits,
            "subscriptions": [SUBSCRIPTIONS[number]],
            "required_caps": ["cap"] if version != "1" and self._rng.random() < 0.6 else [],
        }
        return manifest, code

    def _echo_request(self, number: int, depth: int = 0) -> bytes:
        """Return the bytes that make an echo module read a random key and return a random output."""
        rng, pick = self._rng, self._pick
        fields = ["new_state", "result", "refuse", "remove", "rows", "rows", "emits", "emits", "effects", "effects"]
        output = {name: self._output_field(name, depth) for name in rng.sample(fields, pick([1, 1, 2, 3]))}
        if number == GATE and rng.random() < 0.8:
            output = {**pick([{}, output]), "emits": [{"kind": "rule.decision", "payload": self._decision()}]}
        prefix = pick(["row/m/", "rows/m/", "agent/", "object/", "near/", "resource/", "was/m/", "row", "nonce/"])
        key = prefix + pick([self._row_key(), pick(NAMES), pick(NAMES) + "/", "ada/gold"])
        # A module that has read the world gets no more batches in that block, so these modules read less often.
        if self._batches and rng.random() < 0.8:
            key = ""
        return build_request(number, key=key.encode()[:200], output=encode_value(output))

    def _output_field(self, name: str, depth: int) -> Any:
        pick = self._pick
        match name:
            case "new_state":
                return b"s" * pick([0, 1, 9, 9, 9, 61440])
            case "refuse":
                return pick(TEXTS)
            case "remove":
                return {pick([*NAMES, AUTHOR]): pick(TEXTS)}
            case "rows":
                return {self._row_key(): self._value(1) for _ in range(self._rng.randint(1, 3))}
            case "emits":
                cascades = depth < 2 and self._rng.random() < 0.4
                payload = self._echo_request(pick(LISTENERS), depth + 1) if cascades else self._value(1)
                return [{"kind": pick(["e.one", "e.two", "e.two", "agent.x"]), "payload": payload}] * pick([1, 1, 3])
            case "effects":
                effect = {"kind": "mail.send", "params": self._value(1), "cap_ref": "cap"}
                return [{**effect, "expires_in": pick([0, 1, 3, 2**32]), "ref": pick(SHORT_TEXTS)}]
            case _:
                return self._value()

    def _decision(self) -> dict[str, Any]:
        kind, payload = self._built_in_action()
        return {
            "action_id": ACTION_ID,
            "verdict": self._pick(["allow", "modify", "modify", "deny"]),
            "notes": self._pick(TEXTS),
            "override_action": {"kind": kind, "payload": payload},
            "cost": self._pick([{}, {}, {"gold": self._pick([0, 1, 2**53 - 1])}]),
        }

    def _row_key(self) -> str:
        long_key = "k" * self._pick([40, 42, 43, 44, 100, 104, 105, 106])
        return self._pick(["t/", "t/", "", "u", "/"]) + self._pick([*SHORT_TEXTS, long_key])

    # Governance

    def _governance(self, tree: Tree) -> list[Request]:
        """Return a few governance actions that belong together."""
        rng, pick = self._rng, self._pick
        code = compile_echo(rng.randrange(len(MODULE_IDS)), reads=self.version >= ROWS)
        artifact = content_id(code)
        chance = rng.random()
        if chance < 0.45:
            requests = self._proposal(tree, self._changes())
            if rng.random() < 0.3:
                requests.insert(rng.randrange(5), Request(APPROVER, "artifact.remove", {"artifact": artifact}))
            return requests
        if chance < 0.55:
            parts = [code[:99], code[99:] if rng.random() < 0.8 else b"x"]
            pieces = [{"artifact": artifact, "index": n, "count": 2, "data": part} for n, part in enumerate(parts)]
            return [Request(AUTHOR, "artifact.put", piece) for piece in pieces]
        intents = [int(key.split(b"/")[1]) for key, _ in tree.items(b"effect/")]
        if chance < 0.65 and intents:
            intent = pick(intents)
            effect = state_records.EffectRecord.read(tree, intent)
            receipt = state_records.make_receipt(
                effect, world_id=WORLD, intent=intent, status="done", result=self._value()
            )
            return [Request("ada", "effect.settle", {"receipt": encode(sign(receipt, key_of(AUTHOR)))})]
        grant = {"capability": "cap", "kinds": ["*"], "expires_tick": pick([0, 0, 30])}
        policy = {"effect": "*", "module": "*", "decision": pick(["allow"] * 4 + ["deny"]), "reason": pick(TEXTS)}
        resource = {"agent_id": pick(NAMES), "kind": pick(["gold", "g" * 32]), "amount": pick([5, 2**53 - 1])}
        actions = [
            *[("capability.grant", grant), ("policy.set", {"rules": [policy]})] * 2,
            ("capability.revoke", {"capability": pick(["cap", "a", "b"])}),
            ("resource.grant", resource),
            ("artifact.remove", {"artifact": artifact}),
            ("agent.leave", {}),
        ]
        return [Request(AUTHOR, *pick(actions))]

    def _proposal(self, tree: Tree, changes: dict[str, Any]) -> list[Request]:
        """Return all steps of a proposal. The last one closes it if it could not be applied."""
        step = {"proposal": (state_records.ProposalCount.read(tree) or state_records.ProposalCount()).next}
        return [
            Request(AUTHOR, "proposal.create", {"base": state_records.read_manifest(tree).hash, "changes": changes}),
            Request(AUTHOR, "proposal.shadow", step),
            Request(APPROVER, "proposal.approve", step),
            Request(AUTHOR, "proposal.apply", step),
            Request(APPROVER, "proposal.reject", {**step, "reason": self._pick(TEXTS)}),
        ]

    def _changes(self) -> dict[str, Any]:
        rng, pick = self._rng, self._pick
        module_id, version = pick(MODULE_IDS), pick(["1", "2", "3", "v" * 32, str(rng.randrange(99))])
        manifest, _ = self.module(module_id, version, rng.randrange(len(MODULE_IDS)))
        if rng.random() < 0.3:
            manifest["limits"][pick(sorted(manifest["limits"]))] = pick([0, 1, 2, 1000, 2**63 - 1])
        activate = {"activate": [{"module_id": module_id, "version": version}]}
        parts = [
            {"register": [manifest], **activate},
            activate,
            {"deactivate": [{"module_id": module_id, "reason": pick(TEXTS)}]},
            {"rollback": [{"module_id": module_id, "reason": pick(TEXTS)}]},
            {"patch": [{"set": {"path": ["a"] * pick([0, 1, 8]), "value": self._value()}}]},
            {"new_version": pick(NUMBERS)},
        ]
        return {name: value for part in rng.sample(parts, pick([1, 1, 1, 2])) for name, value in part.items()}

    # Protocol version 4

    def _state_size_requests(self, tree: Tree) -> list[Request]:
        """Return actions that fill the state, free space, change the limit, and come from unknown agents."""
        rng, pick = self._rng, self._pick
        requests = []
        for _ in range(rng.randint(4, 12)):
            owner = pick(NAMES[:3])
            object_id = f"{owner}-{rng.randrange(5)}"
            data = {"object_id": object_id, "data": "x" * pick([0, 200, 4000, 16000])}
            deletion = Request(pick([owner, owner, owner, pick(NAMES)]), "object.delete", {"object_id": object_id})
            stranger = f"stranger-{rng.randrange(1000)}"
            choices = [
                *[Request(owner, "object.create", data)] * 3,
                Request(owner, "object.update", data),
                deletion,
                deletion,
                Request(stranger, "agent.register", {"position": pick([[0, 0], [15, 0], [2**63, 0], "nowhere"])}),
                Request(stranger, *self._built_in_action()),
            ]
            requests.append(pick(choices))
        # An upgraded world starts with the default limit, which it would never reach.
        has_limit = state_records.read_manifest(tree).content.get("max_state_bytes") in STATE_LIMITS
        if rng.random() < (0.35 if has_limit else 0.7):
            limit = pick([*STATE_LIMITS, *STATE_LIMITS, 1, "much"])
            requests += self._proposal(tree, {"patch": [{"set": {"path": ["max_state_bytes"], "value": limit}}]})
        return requests

    # Protocol version 5

    def _key_requests(self, tree: Tree) -> list[Request]:
        """Return a key change or a ban. Agents always sign with their first key, so governance often gives it back."""
        name, other = self._rng.sample(NAMES[:3], 2)
        chance = self._rng.random()
        if chance < 0.3:
            new = key_of(f"{name}-{self._rng.randrange(3)}")
            proof = new.sign(b"agentworld/v1/rekey\0" + encode_value([WORLD, name, key_of(name).public_key]))
            return [Request(name, "agent.rekey", {"public_key": new.public_key, "proof": proof})]
        keys: dict[str, bytes | None] = {agent_id: key_of(agent_id).public_key for agent_id in NAMES[:3]}
        if chance < 0.6:
            keys[other] = None
        return self._proposal(tree, {"agent_keys": keys}) if chance < 0.8 else []
