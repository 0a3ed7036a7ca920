"""The ``agentworld leader transfer`` command, which moves the leader's lease to another validator.

The HTTP API calls the leader the writer.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.governance.keys import governance_signers
from agentworld_cli.options import DEFAULT_GATEWAY, KEY_OPTIONAL_HELP, Gateway
from agentworld_cli.output import console
from agentworld_client.gateway import GatewayClient
from agentworld_core.ordering.lease import WriterTransfer, check_has_lease
from agentworld_core.signing import add_signature
from agentworld_util.clock import unix_ms

REQUEST_VALIDITY_MS = 60_000

leader_app = command_group("leader", "Manage the leader, the validator that orders actions.")


@command(leader_app, "transfer")
async def transfer(
    to: Annotated[str, typer.Option("--to", help="The ID of the validator that becomes the leader.")],
    key: Annotated[
        list[Path] | None,
        typer.Option(
            "--key", "-k", metavar="FILE",
            help=f"A governance key file. Can be repeated. {KEY_OPTIONAL_HELP}",
        ),
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:  # fmt: skip
    """Transfer leadership to another validator.

    No action is lost or duplicated, and block production continues immediately. The transfer is rejected if the
    validator is not a member, is not connected to the current leader, is not ready, or is lagging.

    Examples:
        agentworld leader transfer --to aurora-1
    """
    async with GatewayClient(gateway, patience=0) as client:
        check_has_lease((await client.genesis()).parameters)
        directory, before = await client.directory(), await client.writer()
        if before["holder_id"] == to:
            message = f"{to} is already the leader (term {before['term']})"
            return Answer({"from": to, **before, "took_ms": 0}, lambda: console.print(message))
        request = WriterTransfer(
            world_id=directory.world_id,
            target_id=to,
            term=before["term"],
            expires_at_ms=unix_ms() + REQUEST_VALIDITY_MS,
            signatures=(),
        )
        for signer in governance_signers(key or [], gateway, directory):
            request = add_signature(request, signer)
        started_at = time.monotonic()
        after = await client.transfer_writer(request)
    result = {"from": before["holder_id"], **after, "took_ms": int((time.monotonic() - started_at) * 1000)}
    details = f"transferred from {result['from']} in {result['took_ms']} ms"
    return Answer(
        result, lambda: console.print(f"{result['holder_id']} is now the leader (term {result['term']}), {details}")
    )
