"""Support setjmp and longjmp in a module built with ``-enable-emscripten-sjlj``, without WebAssembly exceptions.

A longjmp sets the global `unwinding` (see unwind.c), and every function then returns to its caller until an invoke_
function clears it. This script provides both halves:

- ``unwind.py invokes OBJECT...`` prints assembly that defines `unwinding`, and an invoke_ function for each signature
  that the object files reference.
- ``unwind.py rewrite INPUT OUTPUT`` inserts a check after every call in the linked module, which returns if `unwinding`
  is set. The functions that write `unwinding` are not changed.
"""

import re
import sys
from pathlib import Path

TYPES = {"i": "i32", "j": "i64", "f": "f32", "d": "f64"}
PREAMBLE = """.globaltype __stack_pointer, i32
.globl unwinding
.globaltype unwinding, i32
unwinding:
.globl unwind
.type unwind,@function
unwind:
  .functype unwind () -> ()
  i32.const 1
  global.set unwinding
  end_function"""


def print_invokes(objects: list[str]) -> None:
    """Print assembly for `unwinding` and for the invoke_ functions that the object files reference.

    In a name such as ``invoke_vii``, the first letter is the result type and the others are the parameter types.
    """
    names = {name for path in objects for name in re.findall(rb"(invoke_[vijfd]+)\0", Path(path).read_bytes())}
    print(PREAMBLE)
    for name in sorted(symbol.decode() for symbol in names):
        result, *parameter_letters = name.removeprefix("invoke_")
        types, result_type = [TYPES[letter] for letter in parameter_letters], TYPES.get(result, "")
        parameters = "\n".join(f"  local.get {index + 1}" for index in range(len(types)))
        print(f""".globl {name}
.type {name},@function
{name}:
  .functype {name} ({", ".join(["i32", *types])}) -> ({result_type})
  .local i32
  global.get __stack_pointer
  local.set {len(types) + 1}
{parameters}
  local.get 0
  call_indirect ({", ".join(types)}) -> ({result_type})
  global.get unwinding
  if
  i32.const 0
  global.set unwinding
  local.get {len(types) + 1}
  global.set __stack_pointer
  end_if
  end_function""")


UNWINDING = 1  # The index of the global. Index 0 is the stack pointer.
TYPE, FUNCTION, CODE = 1, 3, 10
CALL, CALL_INDIRECT, GLOBAL_SET = 0x10, 0x11, 0x24
ZERO = {0x7F: b"\x41\x00", 0x7E: b"\x42\x00", 0x7D: b"\x43" + bytes(4), 0x7C: b"\x44" + bytes(8)}
# The number of LEB128 immediates after each opcode; unlisted opcodes have none. Blocks, branches, direct calls,
# variables, memory.size, memory.grow and integer constants have one. Indirect calls, loads and stores have two.
ONE_IMMEDIATE = dict.fromkeys((2, 3, 4, 0x0C, 0x0D, CALL, *range(0x20, 0x27), 0x3F, 0x40, 0x41, 0x42), 1)
IMMEDIATE_COUNTS = {**ONE_IMMEDIATE, CALL_INDIRECT: 2, **dict.fromkeys(range(0x28, 0x3F), 2)}


def read_leb128(data: bytes, offset: int) -> tuple[int, int]:
    """Decode an unsigned LEB128 number, and return it with the offset of the next byte."""
    value = shift = 0
    while True:
        value |= (data[offset] & 127) << shift
        shift += 7
        offset += 1
        if data[offset - 1] < 128:
            return value, offset


def encode_leb128(value: int) -> bytes:
    """Encode an unsigned integer as LEB128."""
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    return bytes([*out, value])


def next_instruction(code: bytes, offset: int) -> int:
    """Return the offset of the instruction that follows the one at ``offset``."""
    op = code[offset]
    offset += 1
    count = IMMEDIATE_COUNTS.get(op, 0)
    if op in (0x43, 0x44):  # f32.const, f64.const
        return offset + (4 if op == 0x43 else 8)
    if op == 0x0E:  # br_table
        count, offset = read_leb128(code, offset)
        count += 1
    if op == 0xFC:  # saturating conversions, memory.copy, memory.fill
        subopcode, offset = read_leb128(code, offset)
        count = {10: 2, 11: 1}.get(subopcode, 0)
    for _ in range(count):
        _, offset = read_leb128(code, offset)
    return offset


def result_types(types: bytes, functions: bytes) -> list[bytes]:
    """Return the result types of each function, given the module's type section and function section."""
    count, offset = read_leb128(types, 0)
    results_by_type = []
    for _ in range(count):
        parameters, offset = read_leb128(types, offset + 1)
        result_count, offset = read_leb128(types, offset + parameters)
        results_by_type.append(types[offset : offset + result_count])
        offset += result_count
    count, offset = read_leb128(functions, 0)
    # The module has fewer than 128 types, so each type index is a single byte.
    return [results_by_type[functions[offset + index]] for index in range(count)]


def add_unwind_checks(function: bytes, result: bytes) -> bytes:
    """Return a function body with a check after each call, which returns zeros if `unwinding` is set.

    ``result`` has the function's result types. A function that writes `unwinding` is returned unchanged.
    """
    return_if_unwinding = (
        b"\x23"
        + encode_leb128(UNWINDING)
        + b"\x04\x40"
        + b"".join(ZERO[value_type] for value_type in result)
        + b"\x0f\x0b"
    )
    groups, offset = read_leb128(function, 0)
    for _ in range(groups):
        offset = read_leb128(function, offset)[1] + 1
    rewritten, copied_up_to = bytearray(), 0
    while offset < len(function):
        end = next_instruction(function, offset)
        if function[offset] == GLOBAL_SET and read_leb128(function, offset + 1)[0] == UNWINDING:
            return function
        if function[offset] in (CALL, CALL_INDIRECT):
            rewritten += function[copied_up_to:end] + return_if_unwinding
            copied_up_to = end
        offset = end
    return bytes(rewritten + function[copied_up_to:])


def rewrite(code: bytes) -> bytes:
    """Return a WebAssembly module with the checks of `unwinding` added to all its functions."""
    sections, offset = [], 8
    while offset < len(code):
        size, start = read_leb128(code, offset + 1)
        sections.append((code[offset], code[start : start + size]))
        offset = start + size
    by_id = dict(sections)
    count, offset = read_leb128(by_id[CODE], 0)
    body = bytearray(encode_leb128(count))
    for result in result_types(by_id[TYPE], by_id[FUNCTION]):
        size, offset = read_leb128(by_id[CODE], offset)
        function = add_unwind_checks(by_id[CODE][offset : offset + size], result)
        body += encode_leb128(len(function)) + function
        offset += size
    parts = [(section, bytes(body) if section == CODE else content) for section, content in sections]
    return code[:8] + b"".join(bytes([section]) + encode_leb128(len(content)) + content for section, content in parts)


if __name__ == "__main__":
    if sys.argv[1] == "invokes":
        print_invokes(sys.argv[2:])
    else:
        Path(sys.argv[3]).write_bytes(rewrite(Path(sys.argv[2]).read_bytes()))
