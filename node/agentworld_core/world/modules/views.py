"""Call a module's view, the read-only function that returns the observation of one agent.

A view is not part of any block, so it needs no protocol version and no export of its own. The module's ordinary entry
receives the synthetic event ``module.view``, and returns the observation as ``result``. No module can emit that event,
because its namespace is reserved for the kernel.
"""

from __future__ import annotations

from agentworld_core.codec import Value, decode_value
from agentworld_core.errors import MalformedEncoding
from agentworld_core.world.modules.fuel import is_large
from agentworld_core.world.modules.loading import load_and_call
from agentworld_core.world.modules.manifest import POST_EVENT, SYSTEM_LIMITS, ModuleManifest
from agentworld_core.world.modules.output import Trigger, encode_input
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, ModuleCall, Sandbox
from agentworld_core.world.modules.state_reader import reader_for
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.state import INSTRUMENTED_CODE, BlockTime, StateDraft, read_clock, read_meta, read_rules
from agentworld_core.world.tree import Tree

VIEW_EVENT = "module.view"
MAX_VIEW_FUEL = SYSTEM_LIMITS.max_gas
"""The fuel limit of a view. A higher limit of a world on nodes does not apply, because any player can ask for views."""
MAX_VIEW_BYTES = 64 * 1024


def call_view(tree: Tree, sandbox: Sandbox, module: ModuleManifest, agent_id: str) -> Value:
    """Return the observation that a module's view computes for an agent from the state ``tree``.

    Raises CallFailed if the view fails. Its text may quote secrets, so it must not be shown to a player.
    """
    meta, record = read_meta(tree), ModuleStateRecord.read(tree, module.module_id)
    rules, fuel = read_rules(tree), module.limits.max_gas
    event: dict[str, Value] = {
        "event_id": 0,
        "tick": meta.tick,
        "caused_by": "",
        "kind": VIEW_EVENT,
        "payload": {"agent_id": agent_id},
    }
    call = ModuleCall(
        artifact=module.wasm_hash,
        entry=module.entry,
        input=encode_input(
            module,
            [Trigger(noun="event", id="0", kinds=(VIEW_EVENT,), document=event, caused_by="")],
            stage=POST_EVENT,
            clock=BlockTime(meta.tick, meta.time_ms, read_clock(tree)),
            manifest_hash="",
            state=b"" if record is None else record.state,
            seed=b"",
            floats=module.has_floats(rules),
            ordered=module.keeps_order(rules),
        ),
        limits=CallLimits(
            fuel=fuel if is_large(fuel, rules) else min(fuel, MAX_VIEW_FUEL),
            memory_bytes=module.limits.max_mem_bytes,
            output_bytes=MAX_VIEW_BYTES,
        ),
        world=reader_for(module, StateDraft(tree)),
        instrumented=rules >= INSTRUMENTED_CODE,
    )
    return _parse_result(load_and_call(tree, sandbox, module, call).output)


def _parse_result(output: bytes) -> Value:
    if len(output) > MAX_VIEW_BYTES:
        raise CallFailed("output_too_large", f"a view has at most {MAX_VIEW_BYTES} bytes")
    try:
        fields = decode_value(output, limit=MAX_VIEW_BYTES)
    except MalformedEncoding as error:
        raise CallFailed("invalid_output", "the output is not deterministic CBOR") from error
    if not isinstance(fields, dict) or fields.keys() != {"result"}:
        raise CallFailed("invalid_output", "the output of a view must be a map with only the key result")
    result: Value = fields["result"]
    return result
