"""Report the progress of the ``@migration`` functions in the scripts that ``dev`` deploys."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping
from dataclasses import field
from pathlib import Path
from typing import Any

from rich.text import Text

from agentworld import MIGRATIONS_TABLE
from agentworld.migrations import PROGRESS_KEY, SKIPPED_KEY
from agentworld_cli.dev.event_lines import print_message
from agentworld_cli.dev.script_hints import parse_script, serialize
from agentworld_cli.formats import Output
from agentworld_client.gateway import GatewayClient
from agentworld_client.scripts.script_calls import find_calls
from agentworld_core.codec import decode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED, MODULE_ROWS_CHANGED
from agentworld_core.world.modules.sandbox import initial_state
from agentworld_sandbox.migration_driver import PROGRESS_ROW
from agentworld_supervisor.module_files import ModuleFile
from agentworld_supervisor.world_dir import DEPLOYMENTS_DIR, WorldDir

_REPORTS = {
    "started": ("has started", "cyan"),
    "finished": ("has finished", "green"),
    "skipped": ("was skipped, because the module is new in this world", "dim"),
    "failed": ("has failed, and blocks the module's actions; it continues when you save a correction", "red"),
    "edited": (
        "has already finished, so your edit does not run; add a migration with a new name",
        "yellow",
    ),
}


@dataclass(frozen=True)
class _Declaration:
    function: str
    fingerprint: str


@dataclass
class _Progress:
    """The migrations of one module. ``reported`` has the name and status of each report since the last save."""

    done: list[str]
    skipped: list[str] = field(default_factory=list)
    declared: Mapping[str, _Declaration] = field(default_factory=dict)
    reported: set[tuple[str, str]] = field(default_factory=set)

    @property
    def pending(self) -> list[str]:
        return [name for name in self.declared if name not in self.done and name not in self.skipped]


class MigrationReports:
    """Says when a migration starts, finishes or fails, and when the user edits one that will not run again.

    The fingerprints of the migrations that have run are stored in ``world_dir``, to notice an edit between sessions.
    """

    def __init__(self, client: GatewayClient, output: Output, *, world_dir: Path):
        self._client = client
        self._output = output
        self._world_dir = world_dir
        self._modules: dict[str, _Progress] = {}

    async def read_finished(self, module: ModuleFile, stored_state: bytes) -> list[str]:
        """Return the migrations that have finished before a script is deployed, and start to follow its module."""
        if not any(any(find_calls(parse_script(source), "migration")) for source in module.sources):
            return []
        module_id = module.manifest["module_id"]
        rows: Any = await self._client.rows(module_id, MIGRATIONS_TABLE)
        done = list(rows[PROGRESS_KEY]["done"]) if PROGRESS_KEY in rows else []
        progress = self._modules.setdefault(module_id, _Progress(done))
        state = stored_state or initial_state(module.code)
        if SKIPPED_KEY.encode() in state and not await self._client.state_entries(f"row/{module_id}/", most=1):
            decoded: Any = decode_value(state)
            progress.skipped = decoded.get(SKIPPED_KEY, []) if isinstance(decoded, dict) else []
        return done

    def report_activation(self, module: ModuleFile, finished: list[str]) -> bool:
        """Report on a script that is now active, and return whether it has migrations besides the ``finished``."""
        module_id = module.manifest["module_id"]
        progress = self._modules.get(module_id)
        if progress is None:
            return False
        previous, progress.declared = progress.declared, _find_declarations(module)
        progress.reported.clear()
        directory = WorldDir(self._world_dir)
        file = directory.folder / DEPLOYMENTS_DIR / f"dev-migrations.{module_id}.json"
        fingerprints = directory.read(file, lambda data: dict(json.loads(data))) or {}
        for name, declaration in progress.declared.items():
            if name not in finished or name not in fingerprints:
                fingerprints[name] = declaration.fingerprint
            elif fingerprints[name] != declaration.fingerprint and previous.get(name) != declaration:
                self._report(module_id, name, "edited")
        directory.write(file, json.dumps(fingerprints).encode())
        self._report_next(module_id)
        return any(name not in finished for name in progress.declared)

    def report_event(self, event: Mapping[str, Any]) -> None:
        """Report the migrations that have finished or failed according to an event."""
        payload = event["payload"]
        if event["kind"] not in (MODULE_ROWS_CHANGED, MODULE_CALL_FAILED) or payload["module_id"] not in self._modules:
            return
        module_id = payload["module_id"]
        progress = self._modules[module_id]
        if event["kind"] == MODULE_CALL_FAILED:
            functions = re.findall(r"line \d+, in (\w+)", payload["detail"])
            # Other rules can fail while a migration is pending, and one call can run several migrations.
            failed = [name for name in progress.pending if progress.declared[name].function in functions]
            if failed:
                self._report(module_id, failed[0], "failed")
        elif row := payload["rows"].get(PROGRESS_ROW):
            for name in row["done"]:
                if name in progress.done:
                    continue
                if name in progress.skipped:
                    self._report(module_id, name, "skipped")
                else:
                    self._report(module_id, name, "started")
                    self._report(module_id, name, "finished")
            progress.done = row["done"]
            self._report_next(module_id)

    def _report_next(self, module_id: str) -> None:
        if pending := self._modules[module_id].pending:
            self._report(module_id, pending[0], "started")

    def _report(self, module_id: str, name: str, status: str) -> None:
        reported = self._modules[module_id].reported
        if (name, status) not in reported:
            reported.add((name, status))
            text, style = _REPORTS[status]
            document = {"module_id": module_id, "migration": name, "status": status}
            print_message(self._output, document, Text(f"{module_id}: the migration {name} {text}", style))


def _find_declarations(module: ModuleFile) -> dict[str, _Declaration]:
    """Return the migrations whose names are constants. A fingerprint ignores formatting, comments and the docstring."""
    declarations = {}
    for tree in map(parse_script, reversed(module.sources)):  # imports run before the script
        names: dict[ast.expr, str | None] = {call.node: call.text(0, "name") for call in find_calls(tree, "migration")}
        for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)):
            for name in filter(None, map(names.get, function.decorator_list)):
                body = function.body[1:] if ast.get_docstring(function) else function.body
                declarations[name] = _Declaration(function.name, content_id("\n".join(map(serialize, body)).encode()))
    return declarations
