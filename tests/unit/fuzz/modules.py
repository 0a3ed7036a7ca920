"""Fuzz targets at the boundary between a node and its modules: module inputs, module outputs and rule scripts."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any, Protocol

from agentworld_core.codec import Value, decode_value, encode_value
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.manifest import ModuleManifest, parse_manifest
from agentworld_core.world.modules.output import OutputParser, Trigger, encode_input, split_batch_output
from agentworld_core.world.modules.parsing import read_json
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, ModuleCall
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, BlockTime
from agentworld_sandbox import WasmSandbox, dialect, rewrites

EXAMPLES = Path(__file__).parents[3] / "examples" / "modules"
ACTIONS: dict[str, tuple[str, dict[str, Value]]] = {
    "counter": ("counter.add", {"by": 5}),
    "gatekeeper": ("agent.move", {"to": [2000, 5]}),
}
BATCH = 5
SCRIPT = rb"""
from collections.abc import Callable  # for f
from agentworld import on

class Catch:
    fish: int = 0  # one / two

@on("lake.fish")
def fish(state, action):
    def more(a, b=[*"ab"], /, *c, d: "Callable" = None):  # a, /
        return {**state, "\N{BULLET}": a, **{"#": '\'"'}}
    return [*more(1), f"{state!r:>5} {{}}", (*"a",), -1 if state else not 2]
"""


class InvalidBatchOutput(Exception):
    """The output of a batch call is not a list of outputs."""


class DecoderFactory(Protocol):
    """The constructor of ``tests.unit.fuzz.decoders.Decoder``, which cannot be imported here without a cycle."""

    def __call__(self, name: str, seeds: tuple[bytes, ...], take: Any, *, typed: tuple[type[Exception], ...]) -> Any:
        """Return a fuzz target."""
        ...


def module_decoders(make: DecoderFactory) -> list[Any]:
    """Return the fuzz targets for modules and rule scripts."""
    sandbox = WasmSandbox()
    targets = [
        make("answers of a module to a batch", _lists_of_outputs(), _take_batch_output, typed=(InvalidBatchOutput,)),
        make("script of rules", (SCRIPT,), _take_script, typed=()),
    ]
    for name in ACTIONS:
        example = _ExampleModule(sandbox, name)
        targets += [
            make(f"output of {name}", (example.output,), example.take_output, typed=()),
            make(f"input of {name}", (example.input(),), example.take_input, typed=(CallFailed,)),
            make(f"batch for {name}", (example.input(BATCH),), example.take_batch, typed=(CallFailed,)),
        ]
    return targets


def _take_script(data: bytes) -> None:
    text, tree = dialect.parse("lake.py", data)
    dialect.check("lake.py", tree)
    changed = rewrites.adapt(text, tree)
    ast.parse(changed)
    assert changed.count(b"\n") == text.count(b"\n"), "errors would name other lines"


def _lists_of_outputs() -> tuple[bytes, ...]:
    one = encode_value({"emits": [{"kind": "talk.a", "payload": 1}], "new_state": b"s"})
    return encode_value([one]), encode_value([one, b"", one, b"\xff"]), encode_value([bytes(300)])


def _take_batch_output(data: bytes) -> bytes:
    outputs = split_batch_output(data, max_count=4)
    try:
        value = decode_value(data)
    except AgentWorldError:
        value = None
    is_valid = isinstance(value, list) and 1 <= len(value) <= 4 and all(isinstance(item, bytes) for item in value)
    assert outputs == (value if is_valid else None), "not what the codec makes of it"
    if outputs is None:
        raise InvalidBatchOutput
    return encode_value(list[Value](outputs))


class _ExampleModule:
    """A loaded example module, with valid inputs and a valid output as seeds."""

    def __init__(self, sandbox: WasmSandbox, name: str):
        text = (EXAMPLES / name / "manifest.json").read_text(encoding="utf-8")
        code = (EXAMPLES / name / f"{name}.wasm").read_bytes()
        self._sandbox = sandbox
        self._manifest: ModuleManifest = parse_manifest(read_json(text, "manifest"))
        self._stage = self._manifest.subscriptions[0].stage
        kind, payload = ACTIONS[name]
        self._triggers = [
            Trigger.of_action(f"{number:064x}", "ada", kind=kind, payload=payload) for number in range(BATCH)
        ]
        sandbox.load(content_id(code), code)
        self.output = self._call(self._manifest.entry, self.input())

    def input(self, count: int = 1) -> bytes:
        """Return a valid input for a single call, or for a batch if ``count`` is more than 1."""
        triggers = self._triggers[:count]
        about = {
            "stage": self._stage,
            "clock": BlockTime(7, 700),
            "manifest_hash": "0" * 64,
            "state": b"",
            "seed": bytes(32),
        }
        return encode_input(self._manifest, triggers, **about)

    def _call(self, entry: str, data: bytes) -> bytes:
        limits = self._manifest.limits
        bounds = CallLimits(fuel=limits.max_gas, memory_bytes=limits.max_mem_bytes, output_bytes=2**20)
        call = ModuleCall(artifact=self._manifest.wasm_hash, entry=entry, input=data, limits=bounds)
        return self._sandbox.call(call).output

    def take_output(self, data: bytes) -> None:
        """Parse the bytes as the output of a call."""
        OutputParser(self._manifest, MAX_PROTOCOL_VERSION).parse(data, self._stage, self._triggers[0])

    def take_input(self, data: bytes) -> None:
        """Call the module with arbitrary input. The call may fail, but it must not crash the node."""
        self._call(self._manifest.entry, data)

    def take_batch(self, data: bytes) -> None:
        """Call the module's batch entry with arbitrary input."""
        self._call(self._manifest.batch_entry, data)
