"""Keep released import paths and names working after they have been moved or renamed.

``ALIASES`` is the only record of old names. A key such as ``package.module`` is a module that has moved. Importing it
returns the same module object as the new path, so ``isinstance`` and monkeypatching behave as before. A key such as
``package.module:name`` is a name that has been renamed or has left its module.

Type checkers do not see these aliases. Code in this repository must use the new names.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

ALIASES = {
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
    "agentworld_client.kept_keys:verify_bytes": "agentworld_core.signing:verify_bytes",
    "agentworld_client.living": "agentworld_client.mcp.player",
    "agentworld_client.mcp_server": "agentworld_client.mcp.server",
    "agentworld_client.mcp_tokens": "agentworld_client.mcp.tokens",
    "agentworld_client.membership_driver": "agentworld_control.membership",
    "agentworld_client.membership_driver:verify_bytes": "agentworld_core.signing:verify_bytes",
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
    """Meta path finder and loader for the old module paths in ``ALIASES``."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in ALIASES else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let the import system create the placeholder that ``exec_module`` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Put the moved module, with its old names added, in the place of the placeholder."""
        old_path = module.__name__
        moved_module = importlib.import_module(ALIASES[old_path])
        # The names are set now rather than on first use, because "from old_path import *" must find them too.
        for alias, target in ALIASES.items():
            path, _, name = alias.partition(":")
            if path == old_path and name:
                setattr(moved_module, name, pkgutil.resolve_name(target))
        # The import system returns the entry of sys.modules once this method has run.
        sys.modules[old_path] = moved_module


def keep_old_names(module_path: str) -> None:
    """Make a module that has not moved resolve its entries in ``ALIASES``. The module calls this with ``__name__``.

    Each name is resolved on first use, because its new module may import the calling module.
    """

    def resolve(name: str) -> object:
        target = ALIASES.get(f"{module_path}:{name}")
        if target is None:
            raise AttributeError(f"module {module_path!r} has no attribute {name!r}")
        return pkgutil.resolve_name(target)

    vars(sys.modules[module_path])["__getattr__"] = resolve
