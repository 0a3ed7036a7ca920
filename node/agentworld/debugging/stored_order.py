"""Run a script that keeps the order of dicts and its tuples on the history of a module that did not.

Up to protocol version 7, and for a module of release 0.6.0, a world stored every dict sorted and every tuple as a list.
A rerun starts from such a recorded value, so a rule that serves the first key of a dict would give the recorded answer
again, although a rebuild changes it. And nearly every output would differ from the recorded one, in its order alone.

``OrderKeeper`` therefore stands between the kernel and the script. It remembers each value as the script wrote it, and
gives the kernel the sorted form, which can be compared with the record. When the script next reads the recorded value,
it gets it in the remembered order and with the remembered tuples. The content is always the recorded one, so that one
difference does not cause others.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import cbor2

from agentworld_core.codec import decode_value, encode_ordered, encode_value
from agentworld_core.errors import MalformedEncoding
from agentworld_core.world.modules.apply import MODULE_EMITTED
from agentworld_core.world.modules.output import MAX_ROW_BYTES
from agentworld_core.world.modules.sandbox import (
    MAX_STATE_BYTES,
    CallFailed,
    CallResult,
    ModuleCall,
    Readable,
    Sandbox,
    SandboxWrapper,
)
from agentworld_core.world.modules.state_records import ModuleStateRecord, RowRecord

Patterns = dict[bytes, tuple[bytes, ...]]
"""By state key, the encodings in which a script has last written a value and has last read it, in that order."""


class OrderKeeper(SandboxWrapper):
    """Runs the calls of one action or beat. ``starts`` has the encoded ``start`` of each module that it applies to.

    It does not change ``patterns``, but collects their changes in ``learned``.
    """

    def __init__(self, sandbox: Sandbox, starts: Mapping[str, bytes], patterns: Patterns):
        super().__init__(sandbox)
        self.learned: Patterns = {}
        self._starts, self._patterns = starts, ChainMap(self.learned, patterns)
        self._payloads: dict[bytes, Any] = {}

    def call(self, call: ModuleCall) -> CallResult:
        if not self._starts:
            return self._sandbox.call(call)
        given: Any = decode_value(call.input, limit=len(call.input))
        module_id = given["ctx"]["module_id"]
        if module_id not in self._starts:
            return self._sandbox.call(call)
        state_key = ModuleStateRecord.key(module_id)
        if state_key not in self._patterns and self._starts[module_id]:
            self._patterns[state_key] = (self._starts[module_id],)
        given["ctx"]["ordered"] = True
        given["state"] = given["state"] and self.arrange(state_key, given["state"])
        if "event" in given:
            given["event"] = self._arrange_event(given["event"])
        world = call.world and _ArrangingReader(call.world, self)
        result = self._sandbox.call(replace(call, input=encode_value(given), world=world))
        try:
            output: Any = decode_value(result.output, limit=len(result.output))
        except MalformedEncoding:
            return result  # the kernel reports it
        if "new_state" in output:
            self._learn(state_key, output["new_state"], limit=MAX_STATE_BYTES)
            output["new_state"] = encode_value(decode_value(output["new_state"]))
        for name, row in output.get("rows", {}).items():
            self._learn(RowRecord.key(module_id, name), encode_ordered(row), limit=MAX_ROW_BYTES)
        self._payloads |= {encode_value(event["payload"]): event["payload"] for event in output.get("emits", ())}
        return replace(result, output=encode_value(output))

    def arrange(self, key: bytes, data: bytes) -> bytes:
        """Return a recorded value with the order and the tuples that the script would have given it."""
        if patterns := self._patterns.get(key):
            with suppress(MalformedEncoding):  # the state of a compiled module can be any bytes
                data = encode_ordered(_arrange(decode_value(data), [*map(decode_value, patterns)]))
                self._patterns[key] = (data,)
        return data

    def _arrange_event(self, data: bytes) -> bytes:
        event: Any = decode_value(data)
        if event["kind"] == MODULE_EMITTED:
            emitted = event["payload"]
            emitted["payload"] = self._payloads.get(encode_value(emitted["payload"]), emitted["payload"])
        return encode_ordered(event)

    def _learn(self, key: bytes, data: bytes, *, limit: int) -> None:
        if len(encode_value(decode_value(data))) <= limit < len(data):  # the kernel sees only the smaller form
            text = f"{key.decode()}: with its tuples, {len(data)} bytes exceed the limit of {limit}"
            raise CallFailed("output_too_large", text, text=text)
        self._patterns[key] = (data, *self._patterns.get(key, ())[:1])


class _ArrangingReader:
    def __init__(self, world: Readable, keeper: OrderKeeper):
        self._world, self._keeper = world, keeper

    def read(self, key: bytes) -> bytes | None:
        data = self._world.read(key)
        return data and self._keeper.arrange(key, data)

    def scan(self, start: bytes, end: bytes, room: int) -> tuple[bytes, int]:
        page, count = self._world.scan(start, end, room)
        entries = cbor2.loads(page)
        for index in range(0, 2 * count, 2):
            entries[index + 1] = self._keeper.arrange(entries[index].encode(), entries[index + 1])
        return cbor2.dumps(entries), count


def _arrange(value: Any, patterns: Sequence[Any]) -> Any:
    """Return a value with the order and the tuples of the patterns, of which the first is the newest.

    The value differs from that pattern if the rerun has had another outcome, for example has removed another key.
    """
    if isinstance(value, dict):
        maps = [pattern for pattern in patterns if isinstance(pattern, dict)]
        complete = [pattern for pattern in maps if pattern.keys() >= value.keys()]
        keys = [key for source in (*complete, *reversed(maps), value) for key in source if key in value]
        return {key: _arrange(value[key], [each[key] for each in maps if key in each]) for key in dict.fromkeys(keys)}
    if isinstance(value, list):
        lists = [pattern for pattern in patterns if isinstance(pattern, list | tuple)]
        lists.sort(key=lambda pattern: len(pattern) != len(value))
        items = [_arrange(item, [each[at] for each in lists if at < len(each)]) for at, item in enumerate(value)]
        return tuple(items) if lists and isinstance(lists[0], tuple) else items
    return value
