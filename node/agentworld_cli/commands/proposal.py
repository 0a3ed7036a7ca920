"""The ``agentworld proposal`` commands, which change the modules, settings and agents' keys of a running world.

A proposal is created, shadowed (checked in a dry run), approved by a different agent, and applied. Each step is a
signed action in the ledger.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import FAILED, Answer, command, command_group
from agentworld_cli.governance.agent_keys import with_binary_keys
from agentworld_cli.governance.keys import latest_directory
from agentworld_cli.governance.proposals import (
    open_governor,
    print_next_command,
    print_warnings,
    proposed_answer,
    signer_key_ids,
)
from agentworld_cli.options import DEFAULT_GATEWAY, AgentOption, Gateway, GovernanceKey
from agentworld_cli.output import console, print_pairs, print_rows
from agentworld_client.errors import ActionNotTaken
from agentworld_client.formats.json_format import document as json_document
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import (
    Governor,
    new_manifests,
    read_changes,
    read_proposal,
    read_record,
    subscription_warnings,
)
from agentworld_client.governance.compiled_modules import read_object
from agentworld_client.governance.proposal_diff import changes_for_clients, describe_key_changes
from agentworld_client.governance.world_limits import FUEL, STATE, Limit
from agentworld_core.errors import InvalidField, Unauthorized, Unsupported
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.membership.directory import usable_governance
from agentworld_core.membership.parties import key_names
from agentworld_core.messages import Directory
from agentworld_core.world.modules.capacity import MAX_STATE_LIMIT, MIN_STATE_LIMIT, is_valid_limit
from agentworld_core.world.modules.fuel import MAX_FUEL_LIMIT, MIN_FUEL_LIMIT
from agentworld_core.world.modules.state_records import APPROVED, SHADOWED, ProposalRecord
from agentworld_core.world.state import RulesRecord
from agentworld_util.input_files import decode_argument

proposal_app = command_group(
    "proposal",
    "Propose, approve and apply changes to a world's modules and settings.\n\nA proposal is created, checked in"
    " a dry run, approved by a different agent, and then applied. Each step is a signed action in the ledger.",
)
Number = Annotated[int, typer.Argument(min=1, metavar="N", help="The number of the proposal.")]


@command(proposal_app)
async def create(
    changes: Annotated[Path, typer.Argument(metavar="CHANGES.json", help="A JSON file that describes the changes.")],
    *,
    key: GovernanceKey = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Create a proposal from a JSON file.

    A proposal can register, upgrade, activate, deactivate and roll back modules, and patch the world's manifest. It can
    also replace the keys of agents, or ban them with null: {"agent_keys": {"ada": "PUBLIC_KEY", "eve": null}}.
    """
    change_set = with_binary_keys(read_object(changes, "CHANGES.json"))
    async with open_governor(gateway, key, agent) as governor:
        return proposed_answer({"proposal": await governor.propose(change_set)}, key, gateway)


@command(proposal_app, "state-limit")
async def propose_state_limit(
    size: Annotated[str, typer.Argument(metavar="SIZE", help="Bytes, or a quantity such as 256Mi or 1Gi.")],
    *,
    key: GovernanceKey = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Propose a new maximum size for the world's state.

    This also works when the state is full. First give every node about four times that much memory. Nothing changes
    until the proposal has passed a dry run and is approved and applied.

    Examples:
        agentworld proposal state-limit 1Gi
    """
    quantity = parse_quantity(size)
    if quantity is None or not is_valid_limit(int(quantity)):
        message = f"must be from {MIN_STATE_LIMIT} to {MAX_STATE_LIMIT} bytes"
        raise InvalidField(message, field="SIZE", value=size, remedy="use a quantity such as 256Mi or 1Gi")
    return await _propose_limit(STATE, int(quantity), key=key, agent=agent, gateway=gateway)


@command(proposal_app, "fuel-limit")
async def propose_fuel_limit(
    fuel: Annotated[
        int, typer.Argument(metavar="FUEL", min=MIN_FUEL_LIMIT, max=MAX_FUEL_LIMIT, help="The fuel for one call.")
    ],
    *,
    key: GovernanceKey = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Propose a new fuel limit, the computation budget for one call of a rule.

    The default is 10000000. A block gets 20 times the limit, and every node must be able to execute it. Nothing changes
    until the proposal has passed a dry run and is approved and applied.

    Examples:
        agentworld proposal fuel-limit 50000000
    """
    return await _propose_limit(FUEL, fuel, key=key, agent=agent, gateway=gateway)


async def _propose_limit(limit: Limit, value: int, *, key: GovernanceKey, agent: AgentOption, gateway: str) -> Answer:
    async with GatewayClient(gateway) as client:
        version = (await read_record(client, RulesRecord) or RulesRecord()).number
    if version < limit.version:
        remedy = f"set spec.governance.rules to {limit.version} in the World first"
        raise Unsupported(limit.describe_too_old(version), remedy=remedy)
    async with open_governor(gateway, key, agent) as governor:
        number = await governor.propose(limit.build_changes(value))
    return proposed_answer({"proposal": number}, key, gateway)


@command(proposal_app)
async def dry_run(
    number: Number, *, key: GovernanceKey = None, agent: AgentOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """Check a proposal in a dry run, without applying it, and show the report.

    A proposal that passes enters the state `shadowed`, and can then be approved. Exits with code 1 if the check fails.

    Examples:
        agentworld proposal dry-run 1
    """
    async with open_governor(gateway, key, agent) as governor:
        report = await governor.shadow(number)
        changes = await governor.changes(number)
        warnings = [*report["warnings"], *subscription_warnings(new_manifests(changes))]
        record = await governor.proposal(number)
    async with GatewayClient(gateway) as client:
        for_clients = await changes_for_clients(client, changes)
        directory = await client.directory()
    document = {"proposal": number, **report, "warnings": warnings, "for_clients": for_clients}

    def print_text() -> None:
        _print_report(document)
        _print_client_changes(for_clients)
        _print_next_step(number, record, directory, key=key, gateway=gateway)

    return Answer(document, print_text, exit_code=0 if document["status"] == "ok" else FAILED)


@command(proposal_app)
async def approve(
    number: Number, *, key: GovernanceKey = None, agent: AgentOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """Approve a proposal that another agent created and that has passed its dry run.

    The proposal is approved once the number of keys that signed it reaches the governance threshold.

    Examples:
        agentworld proposal approve 1 --agent second
    """
    async with open_governor(gateway, key, agent, approves=number) as governor:
        try:
            await governor.approve(number)
        except ActionNotTaken as error:
            if error.code == Unauthorized.code:
                error.remedy = "approve it as another agent: --agent second, or any other new name"
                if (await latest_directory(gateway)).governance_threshold > 1:
                    error.remedy = (
                        "each key can approve only once; approve with a different governance key and a different agent"
                    )
            raise
        return await _state_answer(governor, number, key, gateway)


@command(proposal_app)
async def apply(
    number: Number, *, key: GovernanceKey = None, agent: AgentOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """Apply an approved proposal. It takes effect from the next block.

    Examples:
        agentworld proposal apply 1
    """
    async with open_governor(gateway, key, agent) as governor:
        await governor.apply(number)
        return await _state_answer(governor, number, key, gateway)


@command(proposal_app)
async def reject(
    number: Number,
    *,
    key: GovernanceKey = None,
    agent: AgentOption = None,
    reason: Annotated[str, typer.Option("--reason", "-r", help="The reason, which is stored in the ledger.")],
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Permanently reject a proposal that has not been applied."""
    async with open_governor(gateway, key, agent) as governor:
        await governor.reject(number, decode_argument(reason, field="--reason"))
        return await _state_answer(governor, number, key, gateway)


@command(proposal_app, "list")
async def list_proposals(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """List all proposals of a world, as reported by the node (not verified)."""
    async with GatewayClient(gateway) as client:
        entries = await client.state_entries("proposal/", most=None)
        parties = key_names(await client.directory())
    records = [(entry["key"].removeprefix("proposal/"), entry["value"]) for entry in entries]
    documents = [{"proposal": int(name), **value} for name, value in records if name.isdecimal()]
    rows = [
        [
            item["proposal"],
            item["state"],
            _signer_label(item["author"], item["key_id"], parties),
            ", ".join(
                _signer_label(approval["approver"], approval["key_id"], parties) for approval in item["approvals"]
            ),
            _summarize_changes(item["report"]),
            item["reason"],
        ]
        for item in documents
    ]
    columns = ["N", "State", "Author", "Approved by", "Changes", "Reason"]
    return Answer({"proposals": documents}, lambda: print_rows(columns, rows, empty="there are no proposals"))


@command(proposal_app, "show")
async def show_proposal(number: Number, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show a proposal with its changes, its dry-run report and its approvals.

    The changes of a closed proposal are no longer shown; they can be found in its events.
    """
    async with GatewayClient(gateway) as client:
        record = dataclasses.asdict(await read_proposal(client, number))
        changes = await read_changes(client, number)
        for_clients = await changes_for_clients(client, changes)
        parties = key_names(await client.directory())

    def print_text() -> None:
        summary = {name: record[name] for name in ("state", "author", "base", "tick", "reason")}
        summary["author"] = _signer_label(record["author"], record["key_id"], parties)
        print_pairs(f"Proposal {number}", list(summary.items()))
        rows = [
            [_signer_label(approval["approver"], approval["key_id"], parties), approval["key_id"]]
            for approval in record["approvals"]
        ]
        print_rows(["Approved by", "Key"], rows)
        if record["report"]:
            _print_report(record["report"])
        else:
            _print_changes(describe_key_changes(changes))
        if changes:
            console.print_json(data=json_document(changes))
        _print_client_changes(for_clients)

    return Answer(
        {"proposal": number, **record, "changes": json_document(changes), "for_clients": for_clients}, print_text
    )


def _summarize_changes(report: dict[str, Any]) -> str:
    """Return the first change that a dry run has reported, and the number of the others."""
    if not report:
        return "no dry run yet"
    changes: list[str] = report["changes"]
    return f"{changes[0]}; {len(changes) - 1} more" if len(changes) > 1 else "".join(changes)


def _signer_label(agent_id: str, key_id: str, parties: dict[str, str]) -> str:
    """Return a label for the signer of a proposal or approval, which includes its party in a shared world.

    The agent ID alone could mislead, because one party can name its agent after another party.
    """
    if not parties:
        return agent_id
    owner = f"party {parties[key_id]}" if key_id in parties else "a previous key"
    return f"{owner}, as agent {agent_id}"


async def _state_answer(governor: Governor, number: int, key: Path | None, gateway: str) -> Answer:
    """Return the command's result: the current state of a proposal, and the next step."""
    record, changes = await governor.proposal(number), await governor.changes(number)
    directory = await latest_directory(gateway)

    def print_text() -> None:
        console.print(f"proposal {number} is {record.state}")
        for line in describe_key_changes(changes):
            console.print(f"  it {line}")
        _print_next_step(number, record, directory, key=key, gateway=gateway)

    return Answer({"proposal": number, "state": record.state}, print_text)


def _print_next_step(
    number: int, record: ProposalRecord, directory: Directory, *, key: Path | None, gateway: str
) -> None:
    """Print the next step that is needed to apply a proposal, given its current state."""
    if record.state == SHADOWED and (parties := key_names(directory)):
        keys = [key.key_id for key in usable_governance(directory)]
        pending_parties = [
            party for key_id, party in parties.items() if key_id in keys and key_id not in signer_key_ids(record)
        ]
        missing_count = max(1, directory.governance_threshold - (len(keys) - len(pending_parties)))
        message = f"{missing_count} of {', '.join(pending_parties)} must approve it: ask them to run"
        console.print(f"{message} `agentworld proposal show {number}`, then `agentworld proposal approve {number}`")
    elif record.state == SHADOWED and record.approvals:
        console.print("more governance keys must approve it, each with a different agent")
    elif record.state == SHADOWED:
        approver = "second" if record.author != "second" else "third"
        print_next_command("approve", number, "--agent", approver, key=key, gateway=gateway)
    elif record.state == APPROVED:
        print_next_command("apply", number, key=key, gateway=gateway)


def _print_report(report: dict[str, Any]) -> None:
    print_pairs("Dry run", [(name, report[name]) for name in ("status", "manifest_hash")])
    _print_changes(report["changes"])
    print_warnings(report["warnings"])
    for item in report["errors"]:
        console.print(f"  error: {item['code']} {item['path']}: {item['message']}")


def _print_changes(lines: list[str]) -> None:
    for line in lines:
        console.print(f"  would change: {line}")


def _print_client_changes(lines: list[str]) -> None:
    for line in lines:
        console.print(f"  for clients: {line}")
