"""Show the input of a failed rule, and the command that runs it again."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agentworld_cli.output import value_text
from agentworld_cli.suggestions import format_command
from agentworld_client.formats.json_format import document
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import decode_value
from agentworld_core.messages import ActionEnvelope


class FailureHints:
    """Describes the action or the beat that has caused a ``module.call_failed`` event."""

    def __init__(self, client: GatewayClient, gateway: str):
        self._client = client
        self._gateway = gateway
        self._arguments: dict[str, list[str]] = {}
        self._actions: dict[str, ActionEnvelope] = {}

    def add_module(self, module_id: str, file: Path, *, parameters: Mapping[str, object]) -> None:
        """Remember how a module was built. The path is absolute, because the command is run in another terminal."""
        settings = [f"--set={name}={value}" for name, value in parameters.items()]
        self._arguments[module_id] = [str(file.absolute()), *settings]

    async def describe(self, block: Mapping[str, Any], event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print below a failure."""
        cause, module_id = event["caused_by"], event["payload"]["module_id"]
        if not any(outcome["id"] == cause for outcome in block["outcomes"]):
            return [self._suggest(block["height"], module_id)]
        if cause not in self._actions:
            bundle = await self._client.block(block["height"])
            self._actions = {action.action_id: action for action in bundle.batch.actions}
        action = self._actions[cause]
        payload = value_text(document(decode_value(action.payload_cbor)))
        return [f"  {action.actor_id} sent {action.action_kind} {payload}", self._suggest(cause, module_id)]

    def _suggest(self, target: str | int, module_id: str) -> str:
        command = format_command("debug", target, *self._arguments.get(module_id, ()), gateway=self._gateway)
        return f"  to debug it: {command}"
