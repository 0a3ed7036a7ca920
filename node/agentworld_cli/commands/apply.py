"""The ``agentworld apply`` command."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import Output
from agentworld_cli.local.apply_results import applied_answer
from agentworld_cli.local.world_choice import (
    check_project,
    choose_from_manifests,
    default_manifest_files,
    store_access_secrets,
    store_secrets,
)
from agentworld_cli.options import MANIFEST_FILES, Data, OutputOption
from agentworld_core.errors import InvalidField
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.desired import ApplyResult
from agentworld_supervisor.lockfile import running_supervisor
from agentworld_supervisor.waiting import until_settled


@command(app)
def apply(
    filename: Annotated[list[Path] | None, MANIFEST_FILES] = None,
    data: Data = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the world matches the manifests.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the changes without applying them.")] = False,
    prune: Annotated[
        bool,
        typer.Option(
            "--prune",
            help="Delete the WorldModules and AgentKeys that are not in the manifests. Data and bans are kept.",
        ),
    ] = False,
    output: OutputOption = Output.table,
) -> Answer:
    """Apply manifests to a world that runs on this machine.

    Each object is reported as created, configured or unchanged. Without -f, the manifests are read from world.yaml in
    the current directory. If any change is not allowed, the command prints the reason and applies nothing.

    A WorldModule is built and deployed in the background. With --wait, the command reports a build error, and waits
    until each AgentKey is in effect or needs signatures.

    Examples:
        agentworld apply --dry-run
        agentworld apply -f world.yaml --wait
    """

    async def apply_manifests() -> ApplyResult:
        client = ControlClient(running_supervisor(choice.folder))
        if dry_run:
            return await client.apply(choice.reading.manifests, dry_run=True, prune=prune)
        if choice.reading.secrets:
            # The Secrets come first, because the World would otherwise reject clients until they arrive. They are
            # stored only if the manifests are valid.
            await client.apply(choice.reading.manifests, dry_run=True, prune=prune)
            store_access_secrets(choice)
        applied = await client.apply(choice.reading.manifests, dry_run=False, prune=prune)
        notices = store_secrets(choice)
        if wait:
            state = await until_settled(client)
            notices += [
                *state.describe_resources("Waiting"),
                *state.describe_unregistered(),
                *state.describe_warnings(),
            ]
        return dataclasses.replace(applied, notices=(*applied.notices, *notices))

    files = filename or default_manifest_files()
    if not files:
        raise InvalidField("is required because the current directory has no world.yaml", field="--file")
    choice = choose_from_manifests(files, data)
    if data is None:
        check_project(choice, ask=output is not Output.json and not dry_run)
    applied = asyncio.run(apply_manifests())
    return applied_answer(applied.outcomes, [*choice.reading.notices, *applied.notices], dry_run=dry_run)
