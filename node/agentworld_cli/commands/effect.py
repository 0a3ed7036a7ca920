"""The ``agentworld effect`` commands, which list, show and settle effects.

An effect is an operation outside the world that a module requests, such as sending mail. A worker performs it and
settles it with a signed receipt.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.governance.keys import governance_signers
from agentworld_cli.json_values import parse, render
from agentworld_cli.options import DEFAULT_GATEWAY, KEY_OPTIONAL_HELP, AgentOption, Gateway
from agentworld_cli.output import console, print_pairs, print_rows
from agentworld_client import keys as key_files
from agentworld_client.agent import connect
from agentworld_client.effects import EffectWorker, read_effect, read_params, waiting_effects
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import Value
from agentworld_core.errors import InvalidField
from agentworld_util.input_files import decode_argument

effect_app = command_group(
    "effect", "List and settle effects, which are operations outside the world that modules request."
)

EffectNumber = Annotated[int, typer.Argument(min=1, metavar="N", help="The number of the effect.")]


@command(effect_app, "list")
async def list_effects(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """List the effects that are waiting for a receipt, as reported by the node (not verified)."""
    async with GatewayClient(gateway) as client:
        pending = [item.as_dict() for item in await waiting_effects(client)]
    columns = ["N", "Kind", "Module", "Capability", "Since height", "Until height"]
    names = ("intent", "kind", "module_id", "cap_ref", "tick", "expires_tick")
    rows = [[item[name] or None for name in names] for item in pending]
    return Answer({"effects": pending}, lambda: print_rows(columns, rows, empty="there are no pending effects"))


@command(effect_app)
async def show(number: EffectNumber, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show a pending effect and its parameters, which are verified against the hash in the state."""
    async with GatewayClient(gateway) as client:
        record = await read_effect(client, number)
        params = render(await read_params(client, number, record))
    fields = ("kind", "module_id", "cap_ref", "tick", "expires_tick", "params_hash")
    summary = {name: getattr(record, name) for name in fields}

    def print_text() -> None:
        print_pairs(f"Effect {number}", summary.items())
        console.print_json(data=params)

    return Answer({"intent": number, **summary, "params": params}, print_text)


@command(effect_app)
async def settle(
    number: EffectNumber,
    receipt: Annotated[
        str,
        typer.Argument(
            metavar="RECEIPT", help='A JSON object with status ("done" or "failed"), result, and optionally cost_cents.'
        ),
    ],
    *,
    key: Annotated[
        Path | None,
        typer.Option(
            "--key",
            "-k",
            metavar="FILE",
            help="Private key file of one of the capability's signers, or a governance key. In a shared world, use"
            f" an administrator's key instead of a governance key. {KEY_OPTIONAL_HELP}",
        ),
    ] = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Sign the outcome of an effect, and submit it to the ledger for the module that requested it.

    Each effect can be settled only once.

    Examples:
        agentworld effect settle 1 '{"status": "done", "result": "sent"}' --key worker.pem
    """
    outcome = _parse_receipt(receipt)
    if key is None:
        async with GatewayClient(gateway) as client:
            signer = governance_signers([], gateway, await client.directory())[0]
    else:
        signer = key_files.load(key)
    name = agent or f"worker-{signer.key_id[:12]}"
    async with connect(gateway, key=signer, agent=name, patience=30) as worker:
        await worker.register()
        action_receipt = await EffectWorker(worker.client, worker.agent).settle(number, **outcome)
    status, height, action_id = outcome["status"], action_receipt["height"], action_receipt["action_id"]
    return Answer(
        {"intent": number, "status": status, "height": height, "action_id": action_id},
        lambda: console.print(f"Effect {number} was settled as {status} at height {height} by action {action_id}"),
    )


def _parse_receipt(text: str) -> dict[str, Any]:
    """Parse the JSON receipt from the command line into ``status``, ``result`` and ``cost_cents``.

    Raises InvalidField if it is malformed.
    """
    fields: Value = parse(decode_argument(text, field="RECEIPT"), field="RECEIPT")
    if not isinstance(fields, dict) or not {"status", "result"} <= fields.keys() <= {"status", "result", "cost_cents"}:
        raise InvalidField(
            "must be an object with status, result and optionally cost_cents", field="RECEIPT", value=text
        )
    cost = fields.get("cost_cents")
    if cost is not None and (type(cost) is not int or cost < 0):
        raise InvalidField("must be a non-negative integer", field="RECEIPT.cost_cents", value=cost)
    return {"status": str(fields["status"]), "result": fields["result"], "cost_cents": cost}
