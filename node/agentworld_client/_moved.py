"""Keep released import paths working after their modules have moved.

An old path resolves to the same module object as the new one, so ``isinstance``, pickling and monkeypatching behave as
before. Code in this repository must use the new paths.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "agentworld_client.archive": "agentworld_client.audit.archive",
    "agentworld_client.archive_file": "agentworld_client.audit.archive_file",
    "agentworld_client.bucket_copy": "agentworld_control.restore.restore_point",
    "agentworld_client.bucket_pages": "agentworld_client.bucket.layout",
    "agentworld_client.bucket_source": "agentworld_client.bucket.source",
    "agentworld_client.changes": "agentworld_client.audit.state_diff",
    "agentworld_client.checkpoint": "agentworld_client.audit.checkpoint",
    "agentworld_client.clock": "agentworld_client.util.clock",
    "agentworld_client.columns": "agentworld_client.util.columns",
    "agentworld_client.conditions": "agentworld_control.conditions",
    "agentworld_client.divergence": "agentworld_client.audit.divergence",
    "agentworld_client.documents": "agentworld_client.json_format",
    "agentworld_client.export": "agentworld_client.audit.export",
    "agentworld_client.extras": "agentworld_client.util.extras",
    "agentworld_client.files": "agentworld_client.util.files",
    "agentworld_client.futures": "agentworld_client.audit.fork_comparison",
    "agentworld_client.genesis_mismatch": "agentworld_control.genesis_mismatch",
    "agentworld_client.governor": "agentworld_client.governance",
    "agentworld_client.history": "agentworld_client.audit.history",
    "agentworld_client.home": "agentworld_control.backend",
    "agentworld_client.inspector": "agentworld_client.audit.inspector",
    "agentworld_client.judge": "agentworld_control.health",
    "agentworld_client.kept_keys": "agentworld_control.restore.key_backup",
    "agentworld_client.living": "agentworld_client.mcp.player",
    "agentworld_client.mcp_server": "agentworld_client.mcp.server",
    "agentworld_client.mcp_tokens": "agentworld_client.mcp.tokens",
    "agentworld_client.membership_driver": "agentworld_control.membership",
    "agentworld_client.object_store": "agentworld_client.bucket.object_store",
    "agentworld_client.outcome": "agentworld_client.audit.state_summary",
    "agentworld_client.party": "agentworld_control.party",
    "agentworld_client.proposed": "agentworld_client.proposal_diff",
    "agentworld_client.records": "agentworld_client.mcp.transcript",
    "agentworld_client.redaction": "agentworld_client.util.redaction",
    "agentworld_client.renewal": "agentworld_control.restore.rekey",
    "agentworld_client.restored": "agentworld_control.restore.handoff",
    "agentworld_client.sentences": "agentworld_client.event_text",
    "agentworld_client.signatures": "agentworld_control.signature_collector",
    "agentworld_client.system_errors": "agentworld_client.util.os_errors",
    "agentworld_client.tool_schemas": "agentworld_client.mcp.tool_schemas",
    "agentworld_client.unsigned_copy": "agentworld_control.restore.unsigned_backup",
    "agentworld_client.verifier": "agentworld_client.audit.verifier",
}


class MovedModules:
    """Meta path finder and loader for the old paths in ``MOVED``."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever is in sys.modules once this method has run.
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
