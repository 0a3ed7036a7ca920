"""The ``agentworld restore`` command, which recreates a world from its bucket alone."""

from __future__ import annotations

import shlex
from typing import Annotated

import typer
import yaml

from agentworld_cli.app import Answer, app, command
from agentworld_cli.bucket_restore import open_restore_job
from agentworld_cli.formats import print_line
from agentworld_cli.local_worlds import default_base_dir, world_arguments
from agentworld_cli.options import (
    Bucket,
    Data,
    FromSnapshot,
    GenesisHash,
    Identity,
    KeysDir,
    NewKeys,
    Region,
    RestoreFiles,
    RestoreHeight,
)
from agentworld_cli.output import print_pairs
from agentworld_supervisor.ports import is_free


@command(app)
async def restore(
    bucket: Bucket = None,
    filename: RestoreFiles = None,
    identity: Identity = None,
    from_snapshot: FromSnapshot = False,
    keys: KeysDir = None,
    new_keys: NewKeys = False,
    height: RestoreHeight = None,
    manifests: Annotated[
        bool,
        # A genesis with modules is too large for the annotation that a client-side apply writes.
        typer.Option(
            "--manifests",
            help="Print manifests that restore the world in a cluster, for `kubectl apply --server-side -f -`.",
        ),
    ] = False,
    region: Region = "",
    data: Data = None,
    genesis_hash: GenesisHash = None,
) -> Answer:
    """Restore a world from its bucket.

    `agentworld up` then resumes the world at the last block in the bucket. The command fails beforehand if the world
    could not commit blocks or be governed. Beside a running original, the restored world stays a separate copy without
    a backup.

    Without --from-snapshot, every block is verified and replayed, and the directory has the whole history. If the
    command is interrupted, run it again to resume.

    Examples:
        agentworld restore s3://backups/worlds/aurora -f credentials.yaml --identity age.key --from-snapshot
    """
    async with open_restore_job(
        bucket,
        filename,
        identity,
        height=height,
        region=region,
        genesis_hash=genesis_hash,
        keys=keys,
        new_keys=new_keys,
        from_snapshot=from_snapshot,
    ) as restore_job:
        if manifests:
            resources = await restore_job.manifests()
            return Answer(resources, lambda: print_line(yaml.safe_dump_all(resources, sort_keys=False)))
        world_dir = data or default_base_dir() / restore_job.world.name
        report = await restore_job.into(world_dir)
    notes = []
    if from_snapshot:
        notes.append(
            f"verified from block {report.from_height} on. The nodes fetch all blocks from the bucket, so keep it for"
            " as long as `agentworld status` says that it is needed"
        )
    if restore_job.world.spec.restore and (store_spec := restore_job.world.spec.storage.object_store):
        notes.append(
            f"new blocks are stored under the bucket prefix {store_spec.prefix}; set this prefix in your manifest too"
        )
    notes.append(restore_job.describe_backup())

    def print_text() -> None:
        print_pairs(
            "Restored",
            [
                ("world", report.world_id),
                ("genesis", report.genesis_hash),
                ("height", report.height),
                ("block", report.block_hash),
                ("state root", report.state_root),
                ("data", shlex.quote(str(world_dir))),
                *(("note", note) for note in notes),
            ],
        )
        # In a rehearsal, the original has the port.
        port = "" if is_free(restore_job.world.spec.gateway.service.port) else " --port 0"
        print_line(f"resume it: agentworld up {world_arguments(world_dir)}{port}")

    return Answer({**report.as_dict(), "data": str(world_dir), "notes": notes}, print_text)
