"""Get a lost build back from the ledger.

Another release builds the same source to other code. A control plane that has lost its stored build, for example in a
restore, must build again. Deploying the result would change the rules although no user has asked for that.
"""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_control.modules.build import BuiltModule
from agentworld_control.modules.checkpoint import Checkpoint, is_same_revision
from agentworld_control.modules.ledger import read_module, read_registry
from agentworld_core.world.modules.provenance import have_same_source
from agentworld_core.world.modules.state_records import ActiveRecord, PreviousRecord


async def find_lost_build(
    client: GatewayClient, module: BuiltModule, *, revision: str, checkpoint: Checkpoint, known_version: str
) -> BuiltModule | None:
    """Return the earlier build of this revision of the source, or None if ``module`` is the one to deploy.

    ``known_version`` is the version that the status of the resource attributes to this source, if any.
    """
    code_hash = checkpoint.revision.partition("/")[0]
    is_new_revision = code_hash and not is_same_revision(checkpoint.revision, f"{code_hash}/{revision}")
    if is_new_revision or code_hash == module.manifest["wasm_hash"]:
        return None
    active = await read_record(client, ActiveRecord, module.module_id)
    if code_hash:
        # After a change by hand, the build is the target of a rollback.
        for record in (active, await read_record(client, PreviousRecord, module.module_id)):
            if record is not None and record.version and await _read_hash(client, module, record.version) == code_hash:
                return await read_module(client, module.module_id, record.version, is_script=module.is_script)
    elif active is not None and await _read_hash(client, module, active.version) != module.manifest["wasm_hash"]:
        found = await read_module(client, module.module_id, active.version, is_script=module.is_script)
        if active.version == known_version or (module.is_script and have_same_source(found.code, module.code)):
            return found
    return None


async def _read_hash(client: GatewayClient, module: BuiltModule, version: str) -> str:
    """Return the hash of a version's code, which saves the download of code that cannot be the lost build."""
    return str((await read_registry(client, module.module_id, version)).manifest["wasm_hash"])
