"""The ``agentworld restore`` command, which recreates a world from its bucket alone."""

from __future__ import annotations

import shlex
from typing import Annotated

import typer
import yaml

from agentworld_node.cli.app import Answer, app, command
from agentworld_node.cli.bucket_restore import lost_world
from agentworld_node.cli.formats import print_line
from agentworld_node.cli.local_worlds import default_base, words_for
from agentworld_node.cli.options import (
    Bucket,
    Data,
    GenesisHash,
    Identity,
    KeysDir,
    NewKeys,
    Region,
    RestoreFiles,
    RestoreHeight,
)
from agentworld_node.cli.output import print_pairs


@command(app)
async def restore(
    bucket: Bucket = None,
    filename: RestoreFiles = None,
    identity: Identity = None,
    keys: KeysDir = None,
    new_keys: NewKeys = False,
    height: RestoreHeight = None,
    manifests: Annotated[
        bool,
        # A genesis with modules is too large for the annotation that a client-side apply writes.
        typer.Option("--manifests", help="Print what `kubectl apply --server-side -f -` needs, to go on in a cluster."),
    ] = False,
    region: Region = "",
    data: Data = None,
    genesis_hash: GenesisHash = None,
) -> Answer:
    """Restore a world from its bucket, verifying and replaying every block from the genesis.

    `agentworld up` then resumes the world at the last block in the bucket. The original world must be stopped:
    otherwise both would sign with the same keys and create two histories.

    If the command is interrupted, run it again to resume.
    """
    async with lost_world(bucket, filename, identity, height=height, region=region, genesis_hash=genesis_hash) as lost:
        if manifests:
            made = await lost.manifests(keys=keys, new_keys=new_keys)
            return Answer(made, lambda: print_line(yaml.safe_dump_all(made, sort_keys=False)))
        folder = data or default_base() / lost.plan.world.name
        report = await lost.into(folder, keys=keys, new_keys=new_keys)
    notes = []
    if lost.plan.copy.is_past and (named := lost.plan.world.spec.storage.object_store) is not None:
        notes.append(f"new blocks go to the prefix {named.prefix} of the bucket; write it into your manifest too")

    def for_people() -> None:
        print_pairs(
            "Restored",
            [
                ("world", report.world_id),
                ("genesis", report.genesis_hash),
                ("height", report.height),
                ("block", report.block_hash),
                ("state root", report.state_root),
                ("data", shlex.quote(str(folder))),
                *(("note", note) for note in notes),
            ],
        )
        print_line(f"go on with it: agentworld up {words_for(folder)}")

    return Answer({**report.as_dict(), "data": str(folder), "notes": notes}, for_people)
