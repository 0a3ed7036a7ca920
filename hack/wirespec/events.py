"""Generate the sections of docs/reference/events.md that list the event kinds, the state keys and the refusal codes.

The examples come from a small world that this module runs. Generation fails if that world produces no example of an
event kind or of a state key, so a new kind or key needs a step in the scenario below.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from agentworld_client.json_format import document
from agentworld_core.codec import decode_value
from agentworld_core.hashing import EMPTY_HASH, content_id
from agentworld_core.ledger.genesis import genesis_state
from agentworld_core.messages import DirectoryChange, WorldEvent
from agentworld_core.world import state
from agentworld_core.world.errors import REFUSALS
from agentworld_core.world.events import EVENT_KINDS
from agentworld_core.world.kernel import StepInput, step
from agentworld_core.world.modules import state_records
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.tree import Tree
from tests.unit.core.world.agents import signer
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, LIMITS, GovernedWorld, a_receipt, manifest
from wirespec.samples import genesis

EVENT_DESCRIPTIONS = {
    "agent.registered": "Its id belongs to this key for ever. That of a [helper](../guides/writing-rules.md#helpers) has `helper`.",
    "agent.moved": "",
    "agent.left": "It has [left](../guides/python-agents.md#leaving). Where rules have removed it, there are `module_id` and `reason`.",
    "object.created": "",
    "object.updated": "",
    "object.deleted": "",
    "message.sent": "It waits in the mailbox of `to`, under `sequence`. Of more than 256 the oldest is gone.",
    "mailbox.cleared": "The messages `first` to `last` are gone.",
    "action.rejected": "The world has refused it, with one of the codes [above](#refusals).",
    "action.taken": "Only modules know this kind.",
    "action.overridden": "A module has replaced the action.",
    "step.started": "A block begins. `time_ms` never goes back.",
    "step.rules_changed": "A new [protocol version](../operations/upgrades.md#protocol-versions) applies from the next block. "
    "Agents with a key of `governance` are helpers.",
    "step.beat": "Time has [passed](modules.md#time). The next beat comes when `due_ms` is over.",
    "nonces.used": "Agent, key id and nonce of each action in the block.",
    "directory.scheduled": "New members or keys become active at `effective_height`.",
    "module.emitted": "An event of a module's own `kind`, to which others may subscribe.",
    "module.state_updated": "",
    "module.rows_changed": "Each row by its table and key; null when it is gone.",
    "module.call_failed": "The call has changed nothing. `detail` may be what the module [says](modules.md#failures).",
    "rule.decided": "A module has allowed or denied an action.",
    "resources.granted": "Governance has given an agent some of a resource.",
    "resources.charged": "An agent has paid what modules ask.",
    "policy.decided": "Whether a module may have an effect outside of the world.",
    "effect.queued": "It waits for its execution.",
    "effect.settled": "",
    "effect.expired": "No receipt came in time.",
    "artifact.put": "A piece of a module's code.",
    "artifact.discarded": "Others for the same module came.",
    "artifact.removed": "By governance, or because its room was [needed](../guides/governance.md#limits).",
    "proposal.created": "",
    "proposal.shadowed": "It was checked.",
    "proposal.approved": "By another key than the author's.",
    "proposal.applied": "It is in force from the next block on.",
    "proposal.rejected": "",
    "manifest.updated": "That of the world.",
    "module.registered": "The version can be activated.",
    "module.upgraded": "Likewise, for a version that follows another one.",
    "module.activated": "",
    "module.deactivated": "",
    "module.rolled_back": "The module is what it was before its last change.",
    "capability.granted": "Modules that require it may ask for effects of these kinds.",
    "capability.revoked": "",
    "policy.set": "The rules for effects were replaced.",
}
"""The description of each event kind. It is empty if the name is self-explanatory."""
# The placeholder that the page shows for each format field of a state key.
_KEY_PLACEHOLDERS = {"{}": "ID", "{:04d}": "PIECE", "{:020d}": "NUMBER"}
_MIN_ABBREVIATED_LENGTH = 32


def sections() -> dict[str, str]:
    """Return the Markdown of each generated section by section name."""
    state_examples, event_examples = _run_scenario()
    return {
        "events": "\n".join(_event_lines(event_examples)),
        "keys": "\n".join([*_key_lines(state, state_examples), *_key_lines(state_records, state_examples)]),
        "refusals": "\n".join(f"- `{code}`: {why}" for code, why in REFUSALS.items()),
    }


def _event_lines(examples: dict[str, WorldEvent]) -> Iterator[str]:
    """Yield a Markdown list item for each event kind. Exit if a kind has no description or no example."""
    mismatched = {*EVENT_DESCRIPTIONS} ^ {*EVENT_KINDS}
    without_example = {*EVENT_DESCRIPTIONS} - {*examples}
    if differing := mismatched or without_example:
        raise SystemExit(f"hack/wirespec/events.py: no sentence for, or no example of {sorted(differing)}")
    for kind, meaning in EVENT_DESCRIPTIONS.items():
        yield " ".join(filter(None, [f"- `{kind}`:", meaning, f"`{_format_payload(examples[kind].payload)}`"]))


def _key_lines(module: ModuleType, examples: dict[str, Any]) -> Iterator[str]:
    """Yield a Markdown list item for each state record class in ``module``, with the fields of an example value.

    ``examples`` maps state keys to decoded values. Exit if none of them matches a class's key format.
    """
    for kind in vars(module).values():
        if not hasattr(kind, "KEY") or kind.__module__ != module.__name__:
            continue
        # Try a strict match first. The last part of a key may contain a slash, as in the ``table/key`` of a row.
        patterns = [re.sub(r"\{[^}]*\}", part, kind.KEY) for part in ("[^/]+", ".+")]
        example = next((key for pattern in patterns for key in examples if re.fullmatch(pattern, key)), None)
        if example is None:
            raise SystemExit(f"hack/wirespec/events.py: nothing is under a key like {kind.KEY}")
        key = re.sub(r"\{[^}]*\}", lambda match: _KEY_PLACEHOLDERS[match[0]], kind.KEY)
        summary = str(kind.__doc__).partition("\n")[0].replace("``", "`").rstrip(".")
        fields = ", ".join(f"`{field}`" for field in examples[example]) if isinstance(examples[example], dict) else ""
        yield f"- `{key}`{fields and f' ({fields})'}: {summary[0].lower()}{summary[1:]}"


def _format_payload(value: Any) -> str:
    return json.dumps(_abbreviate(document(value)), ensure_ascii=False)


def _abbreviate(value: Any) -> Any:
    """Return a copy of a JSON value with hashes, keys, code and module manifests abbreviated for readability."""
    if isinstance(value, dict) and "interface_version" in value:
        return "…"
    if isinstance(value, dict):
        return {key: _abbreviate(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_abbreviate(item) for item in value]
    if isinstance(value, str) and len(value) >= _MIN_ABBREVIATED_LENGTH and " " not in value:
        return f"{value[:8]}…"
    return value


def _run_scenario() -> tuple[dict[str, Any], dict[str, WorldEvent]]:
    """Run a scenario that covers every event kind and state key.

    Return the first value of each state key, and the first event of each kind.
    """
    world = GovernedWorld(rules=state.MAX_PROTOCOL_VERSION, beat_ms=1_000)
    state_examples = _decode_state(genesis_state(genesis()))

    def do(actor: str, kind: str, /, **payload: Any) -> None:
        world.do(actor, kind, payload)
        for key, value in _decode_state(world.tree).items():
            state_examples.setdefault(key, value)

    _run_agent_actions(do)
    _run_module_lifecycle(world, do)
    change = DirectoryChange(epoch=2, directory_hash="d" * 64, effective_height=world.height + 3)
    step_input = StepInput(
        height=world.height + 1,
        time_ms=world.height * 100 + 100,
        prev_block_hash=EMPTY_HASH,
        actions=(),
        directory_change=change,
        rules=state.MAX_PROTOCOL_VERSION,
    )
    version_1_state = GovernedWorld(rules=1).tree
    events = [
        *world.events,
        *step(world.tree, step_input, world.sandbox).events,
        *step(version_1_state, step_input).events,
    ]
    event_examples: dict[str, WorldEvent] = {}
    for event in events:
        event_examples.setdefault(event.kind, event)
    return state_examples, event_examples


def _decode_state(tree: Tree) -> dict[str, Any]:
    return {key.decode(): decode_value(value) for key, value in tree.items(b"")}


def _run_agent_actions(do: Any) -> None:
    """Submit the built-in actions for agents, objects and messages. ``do`` executes one action."""
    for name in ("ada", "bob"):
        do(name, "agent.register", position=[0, 0])
    do("ada", "agent.move", to=[3, 4])
    do("ada", "object.create", object_id="lamp", data={"lit": False})
    do("ada", "object.update", object_id="lamp", data={"lit": True})
    do("ada", "message.send", to="bob", body="hello")
    do("bob", "mailbox.clear", up_to=1)
    do("bob", "object.update", object_id="lamp", data={"lit": False})
    do("ada", "object.create", object_id="box", data={})
    do("ada", "object.delete", object_id="box")
    do("eve", "agent.register", position=[0, 0])
    do("eve", "agent.leave")


def _run_module_lifecycle(world: GovernedWorld, do: Any) -> None:
    """Install, run, upgrade and roll back example modules, to produce the module, effect and governance events."""
    do(AUTHOR, "capability.grant", capability="post", kinds=["mail.*"], expires_tick=0, signers=[signer("ada").key_id])
    do(AUTHOR, "capability.grant", capability="old", kinds=["mail.*"], expires_tick=0, signers=[])
    do(AUTHOR, "capability.revoke", capability="old")
    do(AUTHOR, "policy.set", rules=[{"effect": "mail.*", "module": "market", "decision": "allow", "reason": "letters"}])
    do(AUTHOR, "resource.grant", agent_id="ada", kind="power", amount=5)
    rules = [{"action_kinds": ["trade.*"]}]
    world.install("toll", _toll, role="rule", subscriptions=rules)
    trades = [{"action_kinds": ["trade.*"], "stage": "post_action"}]
    artifact = world.install(
        "market",
        _market,
        kind="reducer",
        subscriptions=trades,
        required_caps=["post"],
        limits={**LIMITS, "max_rows": 9},
    )
    for kind in ("trade.offer", "trade.swap", "trade.offer"):
        do("ada", kind, what="fish")
    do("bob", "effect.settle", receipt=a_receipt(world, 1, key="ada"))
    for _ in range(3):  # The second effect expires after two blocks.
        do("ada", "agent.move", to=[0, 0])
    newer = manifest("market", artifact, version="1.1.0", kind="reducer", subscriptions=trades, required_caps=["post"])
    upgrade = {"module_id": "market", "from_version": "1.0.0", "to_version": "1.1.0", "wasm_hash": artifact}
    active = [{"module_id": "market", "version": "1.1.0"}]
    world.decide({"upgrade": [{**upgrade, "manifest": newer}], "activate": active})
    world.decide({"rollback": [{"module_id": "market", "reason": "1.1.0 loses offers"}]})
    world.decide({"deactivate": [{"module_id": "market", "reason": "the market closes"}]})
    world.install("tide", lambda _given: {}, subscriptions=[{"event_kinds": ["step.beat"]}])
    number = world.propose({"activate": active})
    do(AUTHOR, "proposal.shadow", proposal=number)
    do(APPROVER, "proposal.reject", proposal=number, reason="not yet")
    for index, data in enumerate((b"half", b"of something else")):
        do(AUTHOR, "artifact.put", artifact="a" * 64, index=index, count=2, data=data)
    code = b"nobody needs this"
    world.put(code)
    do(AUTHOR, "artifact.remove", artifact=content_id(code))


def _toll(call_input: dict[str, Any]) -> Any:
    """Act as a rule module that charges for each trade and rewrites ``trade.swap`` to ``trade.offer``."""
    action = call_input["action"]
    decision: dict[str, Any] = {"action_id": action["action_id"], "verdict": "allow", "cost": {"power": 1}}
    if action["kind"] == "trade.swap":
        offer = {"kind": "trade.offer", "payload": action["payload"]}
        decision |= {"verdict": "modify", "override_action": offer}
    return {"emits": [{"kind": "rule.decision", "payload": decision}]}


def _market(call_input: dict[str, Any]) -> Any:
    """Act as a reducer that counts offers, and emits an event and a mail effect for each. The third call traps."""
    if call_input["state"] == b"2":
        raise CallFailed("trap", "unreachable")
    mail = {"kind": "mail.send", "params": {"to": "the fishers"}, "cap_ref": "post", "ref": "offer"}
    return {
        "new_state": b"%d" % (int(call_input["state"] or b"0") + 1),
        "rows": {"offers/o1": int(call_input["state"] or b"0")},
        "emits": [{"kind": "offer.made", "payload": call_input["action"]["payload"]}],
        "effects": [{**mail, "expires_in": 2} if call_input["state"] else mail],
    }
