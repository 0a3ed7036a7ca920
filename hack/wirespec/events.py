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

from agentworld_client.formats.json_format import document
from agentworld_core.codec import decode_value
from agentworld_core.hashing import EMPTY_HASH, content_id
from agentworld_core.ledger.genesis import genesis_state
from agentworld_core.messages import DirectoryChange, WorldEvent
from agentworld_core.world import agent_keys, state
from agentworld_core.world.errors import REFUSALS
from agentworld_core.world.events import EVENT_KINDS
from agentworld_core.world.kernel import StepInput, step
from agentworld_core.world.modules import state_records
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.tree import Tree
from reference.markdown import table
from tests.unit.core.world.agents import WORLD, signer
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, LIMITS, GovernedWorld, a_receipt, manifest
from wirespec.samples import genesis

EVENT_DESCRIPTIONS = {
    "agent.registered": (
        "An agent has registered, and its ID is bound to this key. `helper` is present only for a "
        "[helper](../concepts/glossary.md#rules-and-governance)."
    ),
    "agent.moved": "An agent has moved to another position.",
    "agent.left": (
        "An agent has left the world. If a rule removed it, the event also has `module_id` and `reason`. After a ban, "
        "`reason` is `banned`."
    ),
    "agent.key_changed": (
        "An agent's key was replaced `by` the `agent` or by `governance`, in which case `proposal` is present. `new` "
        "is null for a ban, and `old` is null for an ID that was free or banned."
    ),
    "object.created": "An agent has created an object.",
    "object.updated": "The owner of an object has updated its data.",
    "object.deleted": "The owner of an object has deleted it, or has been banned.",
    "object.swept": "The objects up to `after` were checked for a banned `owner`. `done` is true after the last one.",
    "message.sent": (
        "A message was added to the mailbox of `to`, with the number `sequence`. If the mailbox then has more than "
        "256 messages, the oldest is dropped."
    ),
    "mailbox.cleared": "The messages from `first` to `last` were deleted from a mailbox.",
    "action.rejected": "The world has refused an action, with one of the [refusal codes](#refusals).",
    "action.taken": "The world has accepted a custom action, which modules handle instead of the kernel.",
    "action.overridden": "A module has replaced an action with another action.",
    "step.started": (
        "The execution of a block has started. `time_ms` never decreases. `stopped_ms` is present if "
        "[the world's clock](wire-format.md#the-clock) has stood still."
    ),
    "step.rules_changed": (
        "A new [protocol version](protocol-versions.md) applies from the next block. Agents with a key in "
        "`governance` become helpers."
    ),
    "step.beat": "A beat (periodic timer event) has occurred. The next beat is due at `due_ms`.",
    "nonces.used": (
        "The block has used these nonces. Each entry has the agent, the key ID and the nonce of an action. In a world "
        "with a [seed](../concepts/determinism.md#seeded-worlds), `draws` has the changed counters by agent and name."
    ),
    "directory.scheduled": "A membership directory with new members or keys becomes active at `effective_height`.",
    "module.emitted": (
        "A module has emitted a custom event, which is named in `kind`. Other modules can subscribe to it."
    ),
    "module.state_updated": "A module has changed its state.",
    "module.rows_changed": "A module has changed rows, which are listed by table and key. A deleted row is null.",
    "module.call_failed": (
        "A module call has [failed](modules.md) and changed nothing. `detail` can contain the module's error message."
    ),
    "rule.decided": "A module has allowed or denied an action.",
    "resources.granted": "Governance has granted an amount of a resource to an agent.",
    "resources.charged": "An agent has paid the cost that modules charge for an action.",
    "policy.decided": (
        "The policy has allowed or denied an effect, which is an operation outside the world that a module requested."
    ),
    "effect.queued": "An effect is waiting for a worker to perform it.",
    "effect.settled": "A worker has reported the outcome of an effect in a signed receipt.",
    "effect.expired": "An effect has expired before its receipt arrived.",
    "artifact.put": "A piece of a module's code was uploaded.",
    "artifact.discarded": (
        "The uploaded pieces of a module's code were discarded, because they do not match the artifact's hash."
    ),
    "artifact.removed": (
        "A module's code was removed, either by governance or to [free space](actions.md#governance-actions) for "
        "other code."
    ),
    "proposal.created": "A governance proposal was created.",
    "proposal.shadowed": "The dry run of a proposal has finished, with the result in `report`.",
    "proposal.approved": (
        "A proposal was approved with a key other than the author's. `settled` is true if it now has enough approvals."
    ),
    "proposal.applied": "A proposal was applied. Its changes take effect in the next block.",
    "proposal.rejected": "A proposal was rejected.",
    "manifest.updated": "The world manifest has changed. If the proposal sets a fuel limit, it is in `fuel_limit`.",
    "module.registered": "A module version was registered, and can now be activated.",
    "module.upgraded": "A module version was registered as the successor of `from_version`, and can now be activated.",
    "module.activated": "A module version was activated.",
    "module.deactivated": "A module was deactivated.",
    "module.rolled_back": "A module was restored to its version and state from before its last change.",
    "capability.granted": "A capability was granted. Modules that require it may request effects of these kinds.",
    "capability.revoked": "A capability was revoked.",
    "policy.set": "The policy rules for effects were replaced.",
}
# The placeholder that the page shows for each format field of a state key.
_KEY_PLACEHOLDERS = {"{}": "ID", "{:04d}": "PIECE", "{:020d}": "NUMBER"}
_MIN_ABBREVIATED_LENGTH = 32


def sections() -> dict[str, str]:
    """Return the Markdown of each generated section by section name."""
    state_examples, event_examples = _run_scenario()
    key_rows = [row for module in (state, agent_keys, state_records) for row in _key_rows(module, state_examples)]
    return {
        "events": table(("Kind", "Description", "Example payload"), _event_rows(event_examples)),
        "keys": table(("Key", "Fields", "Description"), key_rows),
        "refusals": table(("Code", "Meaning"), _refusal_rows()),
    }


def _refusal_rows() -> Iterator[tuple[str, str]]:
    """Yield a table row for each refusal code."""
    for code, meaning in REFUSALS.items():
        yield f"`{code}`", f"{meaning[0].upper()}{meaning[1:]}."


def _event_rows(examples: dict[str, WorldEvent]) -> Iterator[tuple[str, str, str]]:
    """Yield a table row for each event kind. Exit if a kind has no description or no example."""
    mismatched = {*EVENT_DESCRIPTIONS} ^ {*EVENT_KINDS}
    without_example = {*EVENT_DESCRIPTIONS} - {*examples}
    if differing := mismatched or without_example:
        raise SystemExit(f"hack/wirespec/events.py: no description or no example of {sorted(differing)}")
    for kind, meaning in EVENT_DESCRIPTIONS.items():
        yield f"`{kind}`", meaning, f"`{_format_payload(examples[kind].payload)}`"


def _key_rows(module: ModuleType, examples: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield a table row for each state record class in ``module``, with the fields of an example value.

    ``examples`` maps state keys to decoded values. Exit if none of them matches a class's key format.
    """
    for kind in vars(module).values():
        if not hasattr(kind, "KEY") or kind.__module__ != module.__name__:
            continue
        # Try a strict match first. The last part of a key may contain a slash, as in the ``table/key`` of a row.
        patterns = [re.sub(r"\{[^}]*\}", part, kind.KEY) for part in ("[^/]+", ".+")]
        example = next((key for pattern in patterns for key in examples if re.fullmatch(pattern, key)), None)
        if example is None:
            raise SystemExit(f"hack/wirespec/events.py: the scenario creates no state key of the form {kind.KEY}")
        key = re.sub(r"\{[^}]*\}", lambda match: _KEY_PLACEHOLDERS[match[0]], kind.KEY)
        summary = str(kind.__doc__).partition("\n")[0].replace("``", "`")
        fields = ", ".join(f"`{field}`" for field in examples[example]) if isinstance(examples[example], dict) else ""
        yield f"`{key}`", fields, summary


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
    _run_ban(world, do)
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
    return _seeded_state() | state_examples, event_examples


def _seeded_state() -> dict[str, Any]:
    """Return examples of the records that only a world with a seed and a fuel limit has."""
    return {
        state.SeedRecord.key().decode(): state.SeedRecord(bytes(32)).to_value(),
        state.DrawRecord.key("ada").decode(): state.DrawRecord({"agent.move": 1}).to_value(),
        state.FuelRecord.key().decode(): state.FuelRecord(10**9).to_value(),
    }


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
    rekey = agent_keys.rekey_payload(WORLD, "eve", old_public_key=signer("eve").public_key, new_signer=signer("eve-2"))
    do("eve", "agent.rekey", **rekey)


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


def _run_ban(world: GovernedWorld, do: Any) -> None:
    """Ban an agent, and run the block that deletes its objects."""
    number = world.propose({"agent_keys": {"bob": None}})
    for actor, kind in ((AUTHOR, "shadow"), (APPROVER, "approve"), (AUTHOR, "apply")):
        do(actor, f"proposal.{kind}", proposal=number)
    world.step()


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
