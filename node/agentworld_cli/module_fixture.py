"""The fake world state for ``module run --world``, stored as a JSON file that maps state keys to values."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

from agentworld_cli.json_values import parse, render
from agentworld_core.codec import Value, decode_value, encode_ordered, encode_value
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.values import ITEMS_AS_GIVEN, SORTED
from agentworld_core.world.modules.state_reader import READABLE, StateReader
from agentworld_core.world.modules.state_records import RowCount
from agentworld_core.world.state import NearRecord, StateDraft
from agentworld_core.world.tree import Tree
from agentworld_util.files import write_atomically
from agentworld_util.input_files import read_file

_FIELD = "--world"


class StateFixture:
    """The state that a module can read in a local test call.

    It is loaded from a JSON file, and is empty if there is none. The file is written when a call changes rows. With
    ``keeps_order``, rows keep the order of their maps and their tuples.
    """

    def __init__(self, file: Path | None, *, keeps_order: bool):
        self._file = file
        self._encode_row = encode_ordered if keeps_order else encode_value
        text = read_file(file, field=_FIELD) if file is not None and file.exists() else "{}"
        values = parse(text, field=_FIELD, order=ITEMS_AS_GIVEN if keeps_order else SORTED)
        if not isinstance(values, dict):
            raise InvalidField(
                "must be a JSON object with state keys such as agent/ada and row/town/players/ada", field=_FIELD
            )
        self._values: dict[str, Value] = values

    def reader(self) -> StateReader:
        """Return a reader through which a module can read this test state.

        It adds the entries that a real world maintains automatically: each table's row count, and the index of agents
        by position. Raises InvalidField for a key that modules cannot read.
        """
        state = {key: encode_value(value) for key, value in self._values.items()}
        sizes = Counter[tuple[str, str]]()
        for key, value in self._values.items():
            match key.split("/"), value:
                case ["row", module, table, _, *_], _:
                    sizes[module, table] += 1
                    state[key] = self._encode_row(value)
                case ["agent", name], {"position": [int(), int()] as position}:
                    state[NearRecord.key(NearRecord.cell(position), name).decode()] = encode_value(position)
                case [word, _, *_], _ if word in READABLE and word not in ("agent", "row"):
                    pass
                case _:
                    remedy = "use a key such as row/town/players/ada, or an agent key whose value has a position"
                    raise InvalidField("has an entry that modules cannot read", field=_FIELD, value=key, remedy=remedy)
        for names, count in sizes.items():
            state[RowCount.key(*names).decode()] = RowCount(count).encode()
        return StateReader(StateDraft(Tree.of({key.encode(): data for key, data in state.items()})))

    def save_rows(self, call_input: bytes, output: Value) -> None:
        """Write the row changes in a call's ``output`` back to the file. ``call_input`` identifies the module."""
        if self._file is None or not isinstance(output, dict) or not isinstance(rows := output.get("rows"), dict):
            return
        try:
            match decode_value(call_input):
                case {"ctx": {"module_id": str(module)}}:
                    changed = {f"row/{module}/{key}": row for key, row in rows.items()}
                case _:
                    raise InvalidField("must set ctx.module_id to the module that owns the rows", field="--input")
            values = {key: value for key, value in {**self._values, **changed}.items() if value is not None}
            text = json.dumps(render(values, marks_tuples=True), indent=2, ensure_ascii=False)
            write_atomically(self._file, text.encode() + b"\n")
        except MalformedEncoding as error:
            raise InvalidField("is not a map, so the module that owns the rows is unknown", field="--input") from error
        except OSError as error:
            raise InvalidField(f"cannot be written: {error.strerror}", field=_FIELD, value=self._file) from error
