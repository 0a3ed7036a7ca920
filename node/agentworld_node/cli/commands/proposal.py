"""Commands ``module`` and ``proposal``: changes of modules and rules in a running world."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance import (
    Governor,
    doubtful_kinds,
    new_manifests,
    read_changes,
    read_proposal,
    read_record,
)
from agentworld_client.module_versions import choose_version
from agentworld_client.proposal_diff import changes_for_clients
from agentworld_core.errors import InvalidField, NotFound, Unauthorized, Unsupported
from agentworld_core.ids import check_id
from agentworld_core.manifests.fields import parse_quantity
from agentworld_core.membership.directory import usable_governance
from agentworld_core.membership.parties import key_names
from agentworld_core.messages import Directory
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED
from agentworld_core.world.modules.capacity import LIMIT_KEY, MAX_STATE_LIMIT, MIN_STATE_LIMIT, is_valid_limit
from agentworld_core.world.modules.genesis_modules import BEFORE_ALL
from agentworld_core.world.modules.parsing import take_version
from agentworld_core.world.modules.state_records import APPROVED, SHADOWED, ActiveRecord, ProposalRecord
from agentworld_core.world.state import BOUNDED_STATE, RulesRecord
from agentworld_node.cli.app import DEFAULT_GATEWAY, FAILED, AgentOption, Answer, Gateway, command, command_group, typed
from agentworld_node.cli.commands.module import module_app
from agentworld_node.cli.governance_keys import NOT_NEEDED, governance_signers, latest_directory
from agentworld_node.cli.module_files import is_script, read_module, read_object
from agentworld_node.cli.output import console, print_pairs, print_rows
from agentworld_node.util.input_files import typed_text

proposals = command_group(
    "proposal",
    "Proposals: created, shadowed, approved by another agent, applied; each step is signed and in the ledger.",
)

KeyOption = Annotated[
    Path | None, typer.Option("--key", "-k", metavar="FILE", help=f"A governance key file. {NOT_NEEDED}")
]
Number = Annotated[int, typer.Argument(min=1, metavar="N", help="The number of the proposal.")]

RECENT_BLOCKS = 64


@command(module_app)
async def publish(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The module: rules in Python, or WebAssembly.")],
    *,
    manifest: Annotated[
        Path | None,
        typer.Option("--manifest", "-m", help="Its manifest; default: lake.json beside lake.wasm, or manifest.json."),
    ] = None,
    version: Annotated[
        str | None,
        typer.Option("--version", help="Version to register; default: that of --manifest, or else the next free one."),
    ] = None,
    key: KeyOption = None,
    agent: AgentOption = None,
    activate: Annotated[
        bool, typer.Option("--activate/--register-only", help="Whether applying puts the version into force.")
    ] = True,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Bring a module onto the ledger and propose it; an active one of its id is upgraded.

    Nothing changes until the proposal is shadowed, approved and applied. Doing it again sends only what is missing. A
    module that is identical to an earlier version is activated under that version, with the state as it is now.
    """
    module = read_module(file, manifest)  # what is wrong with the files is said before anything is sent
    module_id, warnings = module.manifest["module_id"], doubtful_kinds([module.manifest])
    if version is not None:
        take_version(version, "--version")
    async with GatewayClient(gateway) as client:
        if version is None and manifest is None:
            version = await choose_version(client, module.manifest, is_placeholder=is_script(file))
        active = await read_record(client, ActiveRecord, module_id)
    published = module.manifest if version is None else {**module.manifest, "version": version}
    async with _governor(gateway, key, agent) as governor:
        # The code stays in the ledger forever, so a version conflict must be found before the upload.
        changes = await governor.changes_for(published, activate=activate)
        artifact = await governor.publish(module.code)
        number = await governor.propose(changes)
    if active is not None and active.version == published["version"]:
        # The proposal is still made, so that a script can run the same four commands after every commit.
        warnings.append({"path": module_id, "message": f"{active.version} is already active, so nothing will change"})
    found = {"artifact": artifact, "proposal": number, **({"version": version} if version else {})}
    return _proposed({**found, **({"warnings": warnings} if warnings else {})}, key, gateway)


@command(module_app)
async def deactivate(
    module: Annotated[str, typer.Argument(metavar="MODULE", help="The module to deactivate.")],
    *,
    reason: Annotated[str, typer.Option("--reason", "-r", help="Why; it becomes part of the ledger.")],
    key: KeyOption = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Propose to deactivate a module, for example after its script was renamed. Its state and rows stay.

    Nothing changes until the proposal is shadowed, approved and applied.
    """
    async with GatewayClient(gateway) as client:
        if await read_record(client, ActiveRecord, check_id(module, field="MODULE")) is None:
            raise NotFound("is not active", field="MODULE", value=module, remedy="see agentworld module list")
    async with _governor(gateway, key, agent) as governor:
        changes = {"deactivate": [{"module_id": module, "reason": typed_text(reason, field="--reason")}]}
        return _proposed({"proposal": await governor.propose(changes)}, key, gateway)


@command(module_app)
async def rollback(
    module: Annotated[str, typer.Argument(metavar="MODULE", help="The module to put back.")],
    *,
    reason: Annotated[str, typer.Option("--reason", "-r", help="Why; it becomes part of the ledger.")],
    key: KeyOption = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Propose to put a module back to the version and the state that it had before its version changed last.

    Nothing changes until the proposal is shadowed, approved and applied; its shadow says what would come back.
    """
    async with _governor(gateway, key, agent) as governor:
        changes = {"rollback": [{"module_id": module, "reason": typed_text(reason, field="--reason")}]}
        return _proposed({"proposal": await governor.propose(changes)}, key, gateway)


@command(module_app, "list")
async def list_modules(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the active modules of a world, what brought them in, and their failed calls of late, as the node says."""
    found = []
    async with GatewayClient(gateway) as client:
        active = await client.state_entries("active/")
        failed = await _failed_calls(client) if active else {}
        for entry in active:
            module_id, version = entry["key"].removeprefix("active/"), entry["value"]["version"]
            registered = await client.state(f"module/{module_id}@{version}")
            number = registered["value"]["proposal"]
            origin = "genesis" if number == BEFORE_ALL else f"proposal {number}"
            about = {"module_id": module_id, "version": version, "from": origin}
            found.append({**about, **registered["value"]["manifest"], "failed_calls": failed.get(module_id, [])})
    return Answer({"modules": found}, lambda: _print_modules(found))


def _print_modules(found: list[dict[str, Any]]) -> None:
    columns = ["Module", "Version", "From", "Kind", "Role", "Code", "Name"]
    names = ("module_id", "version", "from", "kind", "role", "wasm_hash", "name")
    rows = [[item.get(name, "domain" if name == "role" else None) for name in names] for item in found]
    print_rows(columns, rows, empty="no module is active; agentworld module publish brings one in")
    for item in found:
        if calls := item["failed_calls"]:
            says = f"{len(calls)} of its calls failed in the last {RECENT_BLOCKS} blocks, the last one at height"
            why = ": ".join(filter(None, [calls[-1]["code"], calls[-1]["detail"]]))
            console.print(f"{item['module_id']}: {says} {calls[-1]['height']}: {why}", markup=False)


async def _failed_calls(client: GatewayClient) -> dict[str, list[dict[str, Any]]]:
    """Returns by module what failed in the newest blocks: height, code and detail of each call, the newest last."""
    found: dict[str, list[dict[str, Any]]] = {}
    newest = (await client.status())["head"]["height"]
    if newest == 0:
        return found
    # A node need not have all of these blocks, and the list of modules is of use without their failures, too.
    with suppress(GatewayError, GatewayUnreachable):
        async for block in client.events(max(1, newest - RECENT_BLOCKS + 1), to=newest):
            for event in block["events"]:
                if event["kind"] == MODULE_CALL_FAILED:
                    about = event["payload"]
                    call = {"height": block["height"], "code": about["code"], "detail": about["detail"]}
                    found.setdefault(about["module_id"], []).append(call)
    return found


@command(module_app)
async def show(
    name: Annotated[str, typer.Argument(metavar="MODULE[@VERSION]", help="Default: the active one.")],
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show the manifest of a registered module."""
    async with GatewayClient(gateway) as client:
        module_id, _, version = name.partition("@")
        if not version:
            active = await client.state(f"active/{module_id}")
            if not active["found"]:
                raise NotFound("is not active", field="MODULE", value=name, remedy="name a version: MODULE@VERSION")
            version = active["value"]["version"]
        registered = await client.state(f"module/{module_id}@{version}")
    if not registered["found"]:
        raise NotFound("is not registered", field="MODULE", value=f"{module_id}@{version}")
    return Answer(registered["value"], lambda: console.print_json(data=registered["value"]))


@command(proposals)
async def create(
    changes: Annotated[Path, typer.Argument(metavar="CHANGES.json", help="What is to change, as JSON.")],
    *,
    key: KeyOption = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Make a proposal: modules to register, upgrade, activate, deactivate, roll back, and a patch of the manifest."""
    async with _governor(gateway, key, agent) as governor:
        return _proposed({"proposal": await governor.propose(read_object(changes, "CHANGES.json"))}, key, gateway)


@command(proposals, "state-limit")
async def propose_state_limit(
    size: Annotated[str, typer.Argument(metavar="SIZE", help="Bytes, or a quantity such as 256Mi or 1Gi.")],
    *,
    key: KeyOption = None,
    agent: AgentOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Propose a new maximum size for the world's state. This also works when the state is full.

    Give every node about four times that much memory first. Nothing changes until the proposal is shadowed, approved
    and applied.
    """
    quantity = parse_quantity(size)
    if quantity is None or not is_valid_limit(int(quantity)):
        message = f"must be from {MIN_STATE_LIMIT} to {MAX_STATE_LIMIT} bytes"
        raise InvalidField(message, field="SIZE", value=size, remedy="use a quantity such as 256Mi or 1Gi")
    async with GatewayClient(gateway) as client:
        version = (await read_record(client, RulesRecord) or RulesRecord()).number
    if version < BOUNDED_STATE:
        raise Unsupported(
            f"this world has protocol version {version}, which has no maximum state size",
            remedy=f"set spec.governance.rules to {BOUNDED_STATE} in the World first",
        )
    async with _governor(gateway, key, agent) as governor:
        number = await governor.propose({"patch": [{"set": {"path": [LIMIT_KEY], "value": int(quantity)}}]})
    return _proposed({"proposal": number}, key, gateway)


@command(proposals)
async def shadow(
    number: Number, *, key: KeyOption = None, agent: AgentOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """Have the world check a proposal without applying it, and show the report. Exit code 1 when it fails."""
    async with _governor(gateway, key, agent) as governor:
        report = await governor.shadow(number)
        changes = await governor.changes(number)
        warnings = [*report["warnings"], *doubtful_kinds(new_manifests(changes))]
        record = await governor.proposal(number)
    async with GatewayClient(gateway) as client:
        for_clients = await changes_for_clients(client, changes)
        directory = await client.directory()
    found = {"proposal": number, **report, "warnings": warnings, "for_clients": for_clients}

    def for_people() -> None:
        _print_report(found)
        _print_for_clients(for_clients)
        _print_next(number, record, directory, key=key, gateway=gateway)

    return Answer(found, for_people, exit_code=0 if found["status"] == "ok" else FAILED)


@command(proposals)
async def approve(
    number: Number, *, key: KeyOption = None, agent: AgentOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """Approve a shadowed proposal of another agent; the keys together must reach the governance threshold."""
    async with _governor(gateway, key, agent, approves=number) as governor:
        try:
            await governor.approve(number)
        except ActionNotTaken as error:
            if error.code == Unauthorized.code:
                error.remedy = "approve it as another agent: --agent second, or any other new name"
                if (await latest_directory(gateway)).governance_threshold > 1:
                    error.remedy = "each key counts once: another one must approve it, as an agent of its own"
            raise
        return await _state(governor, number, key, gateway)


@command(proposals)
async def apply(
    number: Number, *, key: KeyOption = None, agent: AgentOption = None, gateway: Gateway = DEFAULT_GATEWAY
) -> Answer:
    """Put an approved proposal into force; it counts from the next block on."""
    async with _governor(gateway, key, agent) as governor:
        await governor.apply(number)
        return await _state(governor, number, key, gateway)


@command(proposals)
async def reject(
    number: Number,
    *,
    key: KeyOption = None,
    agent: AgentOption = None,
    reason: Annotated[str, typer.Option("--reason", "-r", help="Why; it becomes part of the ledger.")],
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Close a proposal for good, whatever state it is in, unless it has been applied."""
    async with _governor(gateway, key, agent) as governor:
        await governor.reject(number, typed_text(reason, field="--reason"))
        return await _state(governor, number, key, gateway)


@command(proposals, "list")
async def list_proposals(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show all proposals of a world, as the node says."""
    async with GatewayClient(gateway) as client:
        entries = await client.state_entries("proposal/")
        parties = key_names(await client.directory())
    named = [(entry["key"].removeprefix("proposal/"), entry["value"]) for entry in entries]
    found = [{"proposal": int(name), **value} for name, value in named if name.isdecimal()]
    rows = [
        [
            item["proposal"],
            item["state"],
            _signer_label(item["author"], item["key_id"], parties),
            ", ".join(_signer_label(one["approver"], one["key_id"], parties) for one in item["approvals"]),
            item["reason"],
        ]
        for item in found
    ]
    columns = ["N", "State", "Author", "Approved by", "Reason"]
    return Answer({"proposals": found}, lambda: print_rows(columns, rows, empty="there are no proposals"))


@command(proposals, "show")
async def show_proposal(number: Number, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show a proposal: what it changes, its report, who approved it. A closed one shows no changes; its events do."""
    async with GatewayClient(gateway) as client:
        record = dataclasses.asdict(await read_proposal(client, number))
        changes = await read_changes(client, number)
        for_clients = await changes_for_clients(client, changes)
        parties = key_names(await client.directory())

    def for_people() -> None:
        about = {name: record[name] for name in ("state", "author", "base", "tick", "reason")}
        about["author"] = _signer_label(record["author"], record["key_id"], parties)
        print_pairs(f"Proposal {number}", list(about.items()))
        rows = [[_signer_label(one["approver"], one["key_id"], parties), one["key_id"]] for one in record["approvals"]]
        print_rows(["Approved by", "Key"], rows)
        if record["report"]:
            _print_report(record["report"])
        if changes:
            console.print_json(data=changes)
        _print_for_clients(for_clients)

    return Answer({"proposal": number, **record, "changes": changes, "for_clients": for_clients}, for_people)


@asynccontextmanager
async def _governor(
    gateway: str, key: Path | None, agent: str | None, *, approves: int | None = None
) -> AsyncIterator[Governor]:
    """Yields an agent of governance, which is registered when it is new.

    Of several keys that are here, the one that ``approves`` a proposal is one that does not count for it yet.
    """
    async with GatewayClient(gateway) as client:
        signers = governance_signers([key] if key else [], gateway, await client.directory())
        counted = [] if approves is None else _counted(await read_proposal(client, approves))
    signer = min(signers, key=lambda signer: signer.key_id in counted)
    name = agent or f"governance-{signer.key_id[:12]}"
    async with connect(gateway, key=signer, agent=name, patience=30) as connected:
        await connected.register()
        yield Governor(connected.client, connected.agent)


def _signer_label(agent_id: str, key_id: str, parties: dict[str, str]) -> str:
    """Name the party whose key has signed. In a shared world, one party could give its agent another party's name."""
    if not parties:
        return agent_id
    owner = f"party {parties[key_id]}" if key_id in parties else "a former key"
    return f"{owner}, as agent {agent_id}"


def _counted(record: ProposalRecord) -> list[object]:
    """Returns the ids of the keys that have signed for a proposal."""
    return [record.key_id, *(approval["key_id"] for approval in record.approvals)]


def _proposed(found: dict[str, Any], key: Path | None, gateway: str) -> Answer:
    def for_people() -> None:
        print_pairs("Done", [item for item in found.items() if item[0] != "warnings"])
        _print_warnings(found.get("warnings", []))
        _say_next("shadow", found["proposal"], key=key, gateway=gateway)

    return Answer(found, for_people)


async def _state(governor: Governor, number: int, key: Path | None, gateway: str) -> Answer:
    record = await governor.proposal(number)
    directory = await latest_directory(gateway)

    def for_people() -> None:
        console.print(f"proposal {number} is {record.state}")
        _print_next(number, record, directory, key=key, gateway=gateway)

    return Answer({"proposal": number, "state": record.state}, for_people)


def _print_next(number: int, record: ProposalRecord, directory: Directory, *, key: Path | None, gateway: str) -> None:
    """Prints the step that brings a proposal into force from where it is."""
    if record.state == SHADOWED and (parties := key_names(directory)):
        keys = [key.key_id for key in usable_governance(directory)]
        others = [party for key_id, party in parties.items() if key_id in keys and key_id not in _counted(record)]
        lacking = max(1, directory.governance_threshold - (len(keys) - len(others)))
        says = f"{lacking} of {', '.join(others)} must approve it: ask them to run"
        console.print(f"{says} `agentworld proposal show {number}`, then `agentworld proposal approve {number}`")
    elif record.state == SHADOWED and record.approvals:
        console.print("more governance keys must approve it, each as an agent of its own")
    elif record.state == SHADOWED:
        other = "second" if record.author != "second" else "third"
        _say_next("approve", number, "--agent", other, key=key, gateway=gateway)
    elif record.state == APPROVED:
        _say_next("apply", number, key=key, gateway=gateway)


def _say_next(step: str, number: int, *options: str, key: Path | None, gateway: str) -> None:
    console.print(f"next: {typed('proposal', step, number, *options, key=key, gateway=gateway)}", markup=False)


def _print_report(report: dict[str, Any]) -> None:
    print_pairs("Shadow", [(name, report[name]) for name in ("status", "manifest_hash")])
    for line in report["changes"]:
        console.print(f"  would change: {line}", markup=False)
    _print_warnings(report["warnings"])
    for item in report["errors"]:
        console.print(f"  error: {item['code']} {item['path']}: {item['message']}", markup=False)


def _print_for_clients(lines: list[str]) -> None:
    for line in lines:
        console.print(f"  for clients: {line}", markup=False)


def _print_warnings(warnings: list[dict[str, Any]]) -> None:
    for item in warnings:
        console.print(f"  warning: {item['path']}: {item['message']}", markup=False)
