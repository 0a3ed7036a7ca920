"""Helpers for the commands that create or advance a governance proposal: ``module`` and ``proposal``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from agentworld_cli.app import Answer
from agentworld_cli.governance.keys import governance_signers
from agentworld_cli.output import console, print_pairs
from agentworld_cli.suggestions import format_command
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import Governor, read_proposal
from agentworld_core.world.modules.state_records import ProposalRecord


@asynccontextmanager
async def open_governor(
    gateway: str, key: Path | None, agent: str | None, *, approves: int | None = None
) -> AsyncIterator[Governor]:
    """Connect to a world with a governance key, and yield a Governor, which submits governance actions.

    The actions are sent as the agent ``agent``, which is registered if it is new. ``approves`` is the number of a
    proposal that is about to be approved. If several keys are available, one that has not signed that proposal yet is
    preferred.
    """
    async with GatewayClient(gateway) as client:
        signers = governance_signers([key] if key else [], gateway, await client.directory())
        used_key_ids = [] if approves is None else signer_key_ids(await read_proposal(client, approves))
    signer = min(signers, key=lambda signer: signer.key_id in used_key_ids)
    name = agent or f"governance-{signer.key_id[:12]}"
    async with connect(gateway, key=signer, agent=name, patience=30) as connected:
        await connected.register()
        yield Governor(connected.client, connected.agent)


def signer_key_ids(record: ProposalRecord) -> list[object]:
    """Return the IDs of the keys that have created or approved a proposal."""
    return [record.key_id, *(approval["key_id"] for approval in record.approvals)]


def proposed_answer(document: dict[str, Any], key: Path | None, gateway: str) -> Answer:
    """Return the command result for a new proposal, with its warnings and the command for its dry run."""

    def print_text() -> None:
        print_pairs("Done", [item for item in document.items() if item[0] != "warnings"])
        print_warnings(document.get("warnings", []))
        print_next_command("dry-run", document["proposal"], key=key, gateway=gateway)

    return Answer(document, print_text)


def print_next_command(step: str, number: int, *options: str, key: Path | None, gateway: str) -> None:
    """Print the ``agentworld proposal`` command that runs ``step`` on proposal ``number``."""
    console.print(f"next: {format_command('proposal', step, number, *options, key=key, gateway=gateway)}")


def print_warnings(warnings: list[dict[str, Any]]) -> None:
    """Print the warnings about a proposal, each with the path of the field that it concerns."""
    for item in warnings:
        console.print(f"  warning: {item['path']}: {item['message']}")
