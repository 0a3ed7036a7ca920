"""Find the migrations that would damage or block a new world, by running them on the initial state in the sandbox."""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from agentworld_client.build_warnings import BuildWarning
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, Readable
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.modules.state_records import RowCount, RowRecord
from agentworld_core.world.state import StateDraft
from agentworld_core.world.tree import Tree

CallScript = Callable[[bytes, Readable], CallResult]
"""A function that calls a script in the sandbox with limited fuel, given the encoded input and the world."""

_MAX_CALLS = 64
_PROGRESS_ROW = "_migrations/progress"
_REMEDY = (
    "if start() already has the new shape, add in_new_worlds=False to @migration; "
    "if new worlds need this migration, add in_new_worlds=True"
)


class _NewWorld:
    """The data of one module in an otherwise empty world, in which migrations run one at a time."""

    def __init__(self, module_id: str, call: CallScript, *, start: Any, names: list[str]) -> None:
        self.state = start
        self._module_id = module_id
        self._call = call
        self._names = names
        self._draft = StateDraft(Tree.empty())
        self._beat = 0

    def migrate(self, name: str | None) -> bool:
        """Run one migration, or none, and return whether it has finished within the limit. Raises CallFailed."""
        progress: Any = {"done": [other for other in self._names if other != name], "next": {}}
        self._store_row(_PROGRESS_ROW, progress)
        while self._beat < _MAX_CALLS:
            progress = self._run_beat().get(_PROGRESS_ROW) or progress
            if name is None or name in progress["done"]:
                return True
        return False

    def _run_beat(self) -> Any:
        """Call only the migrations, which are the first rule of a script. Store and return the changed rows."""
        self._beat += 1
        call_input: Any = {
            "ctx": {"module_id": self._module_id, "chance": bytes(32), "floats": True},
            "state": encode_value(self.state),
            "event": encode_value({"event_id": self._beat, "kind": "step.beat", "payload": {"beat": self._beat}}),
        }
        call_input["ctx"]["rule"] = {"index": 0, "carry": 0}
        output: Any = decode_value(self._call(encode_value(call_input), StateReader(self._draft)).output)
        if "new_state" in output:
            self.state = decode_value(output["new_state"])
        rows = output.get("rows", {})
        for path, row in rows.items():
            self._store_row(path, row)
        return rows

    def _store_row(self, path: str, row: Any) -> None:
        draft, table = self._draft, path.partition("/")[0]
        count = (draft.record(RowCount, self._module_id, table) or RowCount(0)).count
        if draft.record(RowRecord, self._module_id, path) is not None:
            draft.remove(RowRecord, self._module_id, path)
            count -= 1
        if row is not None:
            draft.put(RowRecord(encode_value(row)), self._module_id, path)
            count += 1
        draft.put(RowCount(count), self._module_id, table)


def check_migrations(module_id: str, file: str, kinds: Mapping[str, Any], call: CallScript) -> Iterator[BuildWarning]:
    """Warn of each migration without ``in_new_worlds`` that fails on the initial state, or changes a value in it.

    A migration may add fields. The check ends without a verdict at one that exceeds its limits, because a world may
    allow more fuel and has any number of beats.
    """
    declared = kinds.get("migrations", [])
    if all(in_new_worlds is not None for _, in_new_worlds, _ in declared):
        return
    world = _NewWorld(module_id, call, start=kinds["start"], names=[name for name, _, _ in declared])
    start = None
    for name, in_new_worlds, definition in declared:
        if in_new_worlds is False:
            continue
        try:
            if start is None:
                world.migrate(None)  # the first call removes the list of skipped migrations from the state
                start = world.state
            before = world.state
            has_finished = world.migrate(name)
            problem = next(_describe_changes("state", start, before, world.state), "")
        except CallFailed as failure:
            if failure.reason_code == "out_of_fuel" or in_new_worlds:
                return
            has_finished, problem = True, f"fails and blocks the script's actions ({failure.text or failure.message})"
        except AgentWorldError:  # the output exceeds a limit of the codec, which a world reports as a failed call
            return
        if problem and in_new_worlds is None:
            message = f"the migration {name} also runs in every new world, where it {problem}; {_REMEDY}"
            place = definition or (file, 1)
            yield BuildWarning(place[0], place[1], message)
        if not has_finished:
            return


def _describe_changes(path: str, start: Any, before: Any, after: Any) -> Iterator[str]:
    """Describe how a migration has changed values of ``start``. Fields that earlier ones have added do not count."""
    values = (start, before, after)
    if all(isinstance(value, dict) for value in values):
        for key in filter(before.__contains__, start):
            if key in after:
                yield from _describe_changes(f"{path}[{key!r}]", start[key], before[key], after[key])
            else:
                yield f"removes {path}[{key!r}]"
    elif all(isinstance(value, list) and len(value) == len(start) for value in values):
        for index, items in enumerate(zip(*values, strict=True)):
            yield from _describe_changes(f"{path}[{index}]", *items)
    elif before != after:
        yield f"changes {path} from {reprlib.repr(before)} to {reprlib.repr(after)}"
