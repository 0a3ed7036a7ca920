"""Show the input of a failed rule, and the command that runs it again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_client.gateway import GatewayClient
from agentworld_client.json_format import document
from agentworld_core.codec import decode_value
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED, STEP_BEAT
from agentworld_node.cli.output import value_text
from agentworld_node.cli.suggestions import format_command


async def describe_failures(
    client: GatewayClient,
    block: Mapping[str, Any],
    *,
    failures: Sequence[Mapping[str, Any]],
    arguments: Mapping[str, Sequence[str]],
    gateway: str,
) -> list[str]:
    """Return the lines for each action, or the beat, that has caused some of a block's failure events.

    ``arguments`` has the file and the ``--set`` options of each module that ``dev`` has deployed, by module ID.
    """
    modules_by_cause: dict[str, dict[str, None]] = {}
    for event in failures:
        if event["kind"] == MODULE_CALL_FAILED:
            modules_by_cause.setdefault(event["caused_by"], {})[event["payload"]["module_id"]] = None
    actions = {}
    if any(outcome["id"] in modules_by_cause for outcome in block["outcomes"]):
        actions = {action.action_id: action for action in (await client.block(block["height"])).batch.actions}
    lines = []
    for cause, module_ids in modules_by_cause.items():
        if action := actions.get(cause):
            payload = value_text(document(decode_value(action.payload_cbor)))
            lines.append(f"  {action.actor_id} sent {action.action_kind} {payload}")
        elif not any(event["kind"] == STEP_BEAT for event in block["events"]):
            continue  # the command can run only an action or a beat
        words = [word for module_id in module_ids for word in arguments.get(module_id, ())]
        command = format_command("debug", cause if action else block["height"], *words, gateway=gateway)
        lines.append(f"  to debug it: {command}")
    return lines
