"""Random WebAssembly modules that use every kind of instruction and of control flow that a module may have.

Each piece of code knows the greatest height of its operand stack from its own structure. Tests can thus check the stack
counter against a number that does not come from the rewriter.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from tests.compat.engine_vectors import OPERANDS, operations_of
from tests.unit.sandbox.wat import wasm

TYPES = ("i32", "i64", "f32", "f64")
LOADS = {
    "i32": ("load", "load8_s", "load8_u", "load16_s", "load16_u"),
    "i64": ("load", "load8_s", "load8_u", "load16_s", "load16_u", "load32_s", "load32_u"),
    "f32": ("load",),
    "f64": ("load",),
}
STORES = {"i32": ("store", "store8", "store16"), "i64": ("store", "store8", "store16", "store32")}
OPERATIONS = {
    result: [
        (name, [kind] * count) for kind in TYPES for name, count, produced in operations_of(kind) if produced == result
    ]
    + [(f"{result}.trunc_{kind}_{sign}", [kind]) for kind in ("f32", "f64") for sign in "su" if result[0] == "i"]
    for result in TYPES
}
OPERATIONS["i32"].append(("i64.eqz", ["i64"]))
OUTPUT_BYTES = 512
LOCAL_COUNT = len(TYPES) + 1


@dataclass(frozen=True)
class Code:
    """Instructions in the text format. ``height`` counts from the operand stack at their start."""

    text: str
    height: int


@dataclass(frozen=True)
class Function:
    name: str
    parameters: list[str]
    results: list[str]
    body: Code

    def to_text(self, first_instructions: str = "") -> str:
        variables = " ".join(f"(local ${kind} {kind})" for kind in TYPES)
        return (
            f"(func {self.name} {_signature(self.parameters, self.results)} {variables} (local $rounds i32)\n"
            f"{first_instructions} {self.body.text})"
        )


def _signature(parameters: list[str], results: list[str]) -> str:
    return f"(param {' '.join(parameters)}) (result {' '.join(results)})"


def _apply(instruction: str, *operands: Code, results: int = 1) -> Code:
    """Evaluate operands of one value each, and then an instruction that consumes them."""
    height = max([results, *(index + operand.height for index, operand in enumerate(operands))])
    return Code(" ".join([*(operand.text for operand in operands), instruction]), height)


def _sequence(*parts: Code) -> Code:
    """Join pieces of code, of which all but the last leave the stack as they found it."""
    return Code("\n".join(part.text for part in parts), max([0, *(part.height for part in parts)]))


class _Generator:
    """Generates the body of one function, which may call the functions before it."""

    def __init__(self, rng: random.Random, callable_: list[Function], parameters: list[str], results: list[str]):
        self._rng = rng
        self._callable = callable_
        self._parameters = parameters
        self._labels = [results]  # the types that a branch to each open block needs; None for a loop
        self._results = results

    def body(self) -> Code:
        return _sequence(self.statements(3), self.values(self._results, 2))

    def values(self, kinds: list[str], depth: int) -> Code:
        return _apply("", *(self.value(kind, depth) for kind in kinds), results=len(kinds))

    def value(self, kind: str, depth: int) -> Code:
        rng = self._rng
        form = rng.choice(("operation", "operation", "load", "select", "tee", "block", "if", "special"))
        if depth <= 0:
            parameters = [f"local.get {index}" for index, other in enumerate(self._parameters) if other == kind]
            constant = f"{kind}.const {rng.choice(OPERANDS[kind])}"
            return _apply(rng.choice([constant, f"local.get ${kind}", f"global.get ${kind}", *parameters]))
        if form == "load":
            return _apply(f"{kind}.{rng.choice(LOADS[kind])} offset={rng.randrange(200)}", self._small(255, depth))
        if form == "select":
            select = rng.choice(("select", f"select (result {kind})"))
            return _apply(select, *(self.value(operand, depth - 1) for operand in (kind, kind, "i32")))
        if form == "tee":
            return _apply(f"local.tee ${kind}", self.value(kind, depth - 1))
        if form == "block":
            return _sequence(Code(f"block (result {kind})", 0), self._branch([kind], depth), Code("end", 1))
        if form == "if":
            start = _apply(f"if (result {kind})", self.value("i32", depth - 1))
            return _sequence(
                start, self._branch([kind], depth), Code("else", 0), self._branch([kind], depth), Code("end", 1)
            )
        if form == "special" and kind == "i32":
            return self._memory_or_table_value(depth)
        name, operands = rng.choice(OPERATIONS[kind])
        if name[0] == "i" and name[4:9] in ("div_s", "div_u", "rem_s", "rem_u", "trunc") and rng.random() < 0.7:
            return self.value(kind, depth)  # these trap so often that few calls would get far
        return _apply(name, *(self.value(operand, depth - 1) for operand in operands))

    def _memory_or_table_value(self, depth: int) -> Code:
        size = self._small(7, depth)
        return self._rng.choice(
            (
                _apply("memory.size"),
                _apply("table.size"),
                _apply("memory.grow", size),
                _apply("table.grow", _apply("ref.null func"), size),
                _apply("ref.is_null", _apply("table.get", size)),
            )
        )

    def _small(self, mask: int, depth: int) -> Code:
        """Return an i32 up to ``mask``. It is never a constant, for which wasmtime also charges a failed growth."""
        unknown = _apply("i32.xor", self.value("i32", depth - 1), _apply("global.get $i32"))
        return _apply("i32.and", unknown, _apply(f"i32.const {mask}"))

    def _branch(self, results: list[str], depth: int) -> Code:
        """Return the content of a block or of a branch of ``if``. Some end with a jump, and with code after it."""
        self._labels.append(results)
        code = self.statements(depth - 1)
        if self._rng.random() < 0.25:
            dead = _sequence(self.statements(1), self.values(results, 1), Code("unreachable i32.add drop", 0))
            code = _sequence(code, self._jump(depth - 1), Code(dead.text, 0))
        else:
            code = _sequence(code, self.values(results, depth - 1))
        self._labels.pop()
        return code

    def _choose_label(self) -> tuple[int, list[str]]:
        return self._rng.choice([item for item in enumerate(reversed(self._labels)) if item[1] is not None])

    def _jump(self, depth: int) -> Code:
        label, kinds = self._choose_label()
        form = self._rng.choice(("br", "br", "br_table", "br_table", "return", "return", "unreachable"))
        if form == "br_table":
            labels = [str(index) for index, other in enumerate(reversed(self._labels)) if other == kinds]
            operands = [*(self.value(kind, depth) for kind in kinds), self._small(3, depth)]
            return _apply(f"br_table {' '.join(self._rng.choices(labels, k=3))}", *operands, results=0)
        if form == "unreachable":
            return Code(form, 0)
        if form == "return":
            return _sequence(self.values(self._results, depth), Code(form, 0))
        return _sequence(self.values(kinds, depth), Code(f"br {label}", 0))

    def statements(self, depth: int) -> Code:
        return _sequence(*(self._statement(depth) for _ in range(self._rng.randint(0, 1 + depth))))

    def _statement(self, depth: int) -> Code:
        rng, kind = self._rng, self._rng.choice(TYPES)
        form = rng.choice(("store", "store", "set", "bulk", "call", "call", "br_if", "if", "loop", "parameters"))
        if form == "set" or depth <= 0:
            use = rng.choice((f"local.set ${kind}", f"global.set ${kind}", "nop drop"))
            return _apply(use, self.value(kind, depth))
        if form == "bulk":
            return self._bulk(depth)
        if form == "call" and self._callable:
            return self._call(depth)
        if form == "br_if":
            label, kinds = self._choose_label()
            operands = [self.value(operand, depth - 1) for operand in (*kinds, "i32")]
            return _apply(f"br_if {label} {'drop ' * len(kinds)}", *operands)
        if form == "if":
            return _sequence(_apply("if", self.value("i32", depth - 1)), self._branch([], depth), Code("end", 0))
        if form == "loop":
            return self._loop(kind, depth)
        if form == "parameters":
            signature = _signature([kind, kind], [kind])
            instructions = f"if {signature} {kind}.add else {kind}.const 1 {kind}.const 2 drop drop drop end drop"
            return _sequence(
                _apply(instructions, *(self.value(item, depth - 1) for item in (kind, kind, "i32"))), Code("", 4)
            )
        store = rng.choice(STORES.get(kind, ("store",)))
        return _apply(f"{kind}.{store} offset={rng.randrange(200)}", self._small(255, depth), self.value(kind, depth))

    def _loop(self, kind: str, depth: int) -> Code:
        """Return a loop that keeps a value on the stack. All loops of a function share a bounded number of rounds."""
        first = self.value(kind, 0)
        self._labels.append(None)
        body = self.statements(depth - 1)
        self._labels.pop()
        again = "local.get $rounds i32.const 1 i32.add local.tee $rounds i32.const 5 i32.lt_u br_if 0"
        text = f"{first.text} loop {_signature([kind], [kind])} {body.text} {again} end local.set ${kind}"
        return Code(text, 1 + max(body.height, 2))

    def _call(self, depth: int) -> Code:
        index, function = self._rng.choice(list(enumerate(self._callable)))
        operands = [self.value(kind, depth - 1) for kind in function.parameters]
        instruction = f"call {function.name}"
        if self._rng.random() < 0.4:
            operands.append(_apply(f"i32.const {8 + index}"))
            instruction = f"call_indirect {_signature(function.parameters, function.results)}"
        instruction += "".join(f" global.set ${kind}" for kind in reversed(function.results))
        return _apply(instruction, *operands, results=len(function.results))

    def _bulk(self, depth: int) -> Code:
        def small(mask: int) -> Code:
            return self._small(mask, depth - 1)

        return self._rng.choice(
            (
                lambda: _apply("memory.fill", small(255), small(255), small(127)),
                lambda: _apply("memory.copy", small(255), small(255), small(127)),
                lambda: _apply("memory.init $bytes", small(255), small(3), small(3)),
                lambda: _apply("table.fill", small(3), _apply("ref.func $nothing"), small(3)),
                lambda: _apply("table.copy", small(3), small(3), small(3)),
                lambda: _apply("table.init $functions", small(3), small(1), small(1)),
                lambda: _apply("table.set", small(7), _apply("ref.null func")),
                lambda: Code(self._rng.choice(("data.drop $spare_bytes", "elem.drop $spare_functions")), 0),
            )
        )()


def random_functions(seed: int, count: int = 5) -> list[Function]:
    """Return functions of which each may call those before it."""
    rng, functions = random.Random(seed), []
    for index in range(count):
        parameters, results = (rng.choices(TYPES, k=rng.randint(0, 3)) for _ in range(2))
        body = _Generator(rng, list(functions), parameters, results).body()
        functions.append(Function(f"$f{index}", parameters, results, body))
    return functions


def assemble(functions: list[Function], *, imports: str = "", first_instructions: str = "") -> bytes:
    """Return a module with an entry for each function, named by its index, and an entry ``idle`` that does nothing.

    The output of an entry has the function's results, the globals, and the part of the memory that functions change.
    """
    entries = []
    for index, function in enumerate(functions):
        arguments = " ".join(f"({kind}.load (local.get 0))" for kind in function.parameters)
        keep = " ".join(f"global.set ${kind}" for kind in reversed(function.results))
        show = " ".join(
            f"({kind}.store (i32.const {480 + 8 * at}) (global.get ${kind}))" for at, kind in enumerate(TYPES)
        )
        entries.append(
            f'(func (export "{index}") (param i32 i32) (result i64) {arguments} call {function.name} {keep} {show}'
            f" i64.const {OUTPUT_BYTES})"
        )
    return wasm(f"""(module {imports}
      (memory (export "memory") 1 6) (table 16 24 funcref)
      (elem (i32.const 8) func {" ".join(function.name for function in functions)})
      (elem $functions func $nothing $nothing) (elem $spare_functions func $nothing)
      (data $bytes "passive") (data $spare_bytes "spare")
      {" ".join(f"(global ${kind} (mut {kind}) ({kind}.const 3))" for kind in TYPES)}
      (func $nothing)
      (func (export "alloc") (param i32) (result i32) (i32.const 0))
      (func (export "idle") (param i32 i32) (result i64) (i64.const 0))
      {" ".join(function.to_text(first_instructions) for function in functions)}
      {" ".join(entries)})""")
