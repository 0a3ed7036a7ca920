"""A WebAssembly module whose output is chosen by the payload of the action or event that it is called for.

This lets the generator try any module output without compiling a module for it. A payload embeds a *request*:

    marker (4 bytes) | key size (1 byte) | output size (4 bytes, little endian) | key | output

The module looks for its marker, reads the key unless it is empty, and returns the output. In the output it replaces
ACTION_ID with the id of the action. Without a request it returns the empty output.
"""

from __future__ import annotations

import functools

import wasmtime

ACTION_ID = "?" * 64

IMPORTS = """
  (import "agentworld" "read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "agentworld" "scan" (func $scan (param i32 i32 i32 i32 i32 i32) (result i32)))"""

# Keys whose size is a multiple of four also start a scan, which goes down to the first half of the key.
READS = """
    (if (local.get $key_size) (then
      (drop (call $read (local.get $key) (local.get $key_size) (i32.const 16) (i32.const 60000)))
      (if (i32.eqz (i32.and (local.get $key_size) (i32.const 3))) (then
        (drop (call $scan (local.get $key) (local.get $key_size)
          (local.get $key) (i32.shr_u (local.get $key_size) (i32.const 1)) (i32.const 16) (i32.const 500)))))))"""

# Memory: the empty output at 0, results of reads at 16, the input at 70,000, the output of a batch at 524,288.
TEMPLATE = r"""(module {imports}
  (memory (export "memory") 16)
  (data (i32.const 0) "\a0")
  (global $cursor (mut i32) (i32.const 0))
  (global $written (mut i32) (i32.const 524288))
  (func (export "alloc") (param i32) (result i32) (i32.const 70000))

  ;; Return the address of four bytes between $at and $end, or 0.
  (func $find (param $at i32) (param $end i32) (param $word i32) (result i32)
    (loop $next
      (if (i32.gt_u (i32.add (local.get $at) (i32.const 4)) (local.get $end)) (then (return (i32.const 0))))
      (if (i32.ne (i32.load (local.get $at)) (local.get $word))
        (then (local.set $at (i32.add (local.get $at) (i32.const 1))) (br $next))))
    (local.get $at))

  (func $result (param $at i32) (param $size i32) (result i64)
    (i64.or (i64.shl (i64.extend_i32_u (local.get $at)) (i64.const 32)) (i64.extend_i32_u (local.get $size))))

  (func $reduce (export "reduce") (param $input i32) (param $input_size i32) (result i64)
    (local $end i32) (local $request i32) (local $key i32) (local $key_size i32)
    (local $output i32) (local $size i32) (local $blank i32) (local $id i32)
    (local.set $end (i32.add (local.get $input) (local.get $input_size)))
    (local.set $request (call $find (local.get $input) (local.get $end) (i32.const {marker})))
    (if (i32.eqz (local.get $request)) (then (return (call $result (i32.const 0) (i32.const 1)))))
    (local.set $key_size (i32.load8_u offset=4 (local.get $request)))
    (local.set $size (i32.load offset=5 (local.get $request)))
    (local.set $key (i32.add (local.get $request) (i32.const 9)))
    (local.set $output (i32.add (local.get $key) (local.get $key_size)))
    {reads}
    (local.set $blank
      (call $find (local.get $output) (i32.add (local.get $output) (local.get $size)) (i32.const {blank})))
    (local.set $id (call $find (i32.add (local.get $output) (local.get $size)) (local.get $end) (i32.const {id_key})))
    (if (i32.and (i32.ne (local.get $blank) (i32.const 0)) (i32.ne (local.get $id) (i32.const 0)))
      (then (memory.copy (local.get $blank) (i32.add (local.get $id) (i32.const 4)) (i32.const 64))))
    (call $result (local.get $output) (local.get $size)))

  (func $take_byte (result i32)
    (global.set $cursor (i32.add (global.get $cursor) (i32.const 1)))
    (i32.load8_u (i32.sub (global.get $cursor) (i32.const 1))))

  ;; Read the CBOR header at the cursor and return its length.
  (func $take_length (result i32) (local $info i32) (local $bytes i32) (local $length i32)
    (local.set $info (i32.and (call $take_byte) (i32.const 31)))
    (if (i32.lt_u (local.get $info) (i32.const 24)) (then (return (local.get $info))))
    (local.set $bytes (i32.shl (i32.const 1) (i32.sub (local.get $info) (i32.const 24))))
    (loop $next
      (local.set $length (i32.or (i32.shl (local.get $length) (i32.const 8)) (call $take_byte)))
      (br_if $next (local.tee $bytes (i32.sub (local.get $bytes) (i32.const 1)))))
    (local.get $length))

  (func $put_byte (param $byte i32)
    (i32.store8 (global.get $written) (local.get $byte))
    (global.set $written (i32.add (global.get $written) (i32.const 1))))

  ;; Write a CBOR header. A length above 65,535 comes out wrong, so the kernel also sees malformed batch results.
  (func $put_header (param $type i32) (param $length i32)
    (if (i32.lt_u (local.get $length) (i32.const 24))
      (then (call $put_byte (i32.or (local.get $type) (local.get $length))) (return)))
    (if (i32.lt_u (local.get $length) (i32.const 256))
      (then (call $put_byte (i32.or (local.get $type) (i32.const 24))))
      (else (call $put_byte (i32.or (local.get $type) (i32.const 25)))
        (call $put_byte (i32.shr_u (local.get $length) (i32.const 8)))))
    (call $put_byte (local.get $length)))

  ;; Call $reduce for each item of the list "actions" or "events", and return the list of the outputs.
  (func (export "reduce_batch") (param $input i32) (param $input_size i32) (result i64)
    (local $end i32) (local $list i32) (local $count i32) (local $size i32) (local $answer i64)
    (local.set $end (i32.add (local.get $input) (local.get $input_size)))
    (local.set $list (call $find (local.get $input) (local.get $end) (i32.const {actions_key})))
    (if (i32.eqz (local.get $list))
      (then (local.set $list (call $find (local.get $input) (local.get $end) (i32.const {events_key})))))
    (global.set $cursor (i32.add (local.get $list) (i32.const 4)))
    (call $put_header (i32.const 0x80) (local.tee $count (call $take_length)))
    (loop $next
      (local.set $size (call $take_length))
      (local.set $answer (call $reduce (global.get $cursor) (local.get $size)))
      (global.set $cursor (i32.add (global.get $cursor) (local.get $size)))
      (call $put_header (i32.const 0x40) (local.tee $size (i32.wrap_i64 (local.get $answer))))
      (memory.copy (global.get $written)
        (i32.wrap_i64 (i64.shr_u (local.get $answer) (i64.const 32))) (local.get $size))
      (global.set $written (i32.add (global.get $written) (local.get $size)))
      (br_if $next (local.tee $count (i32.sub (local.get $count) (i32.const 1)))))
    (call $result (i32.const 524288) (i32.sub (global.get $written) (i32.const 524288)))))"""


@functools.cache
def compile_echo(number: int, *, reads: bool) -> bytes:
    """Return the code of the module with this number. Protocol versions below 3 refuse a module that reads."""
    words = {
        "marker": _marker(number),
        "blank": ACTION_ID[:4].encode(),
        "id_key": b"id\x78\x40",  # the end of the key, and the CBOR header of a text of 64 characters
        "actions_key": b"ions",
        "events_key": b"ents",
    }
    constants = {name: int.from_bytes(word, "little") for name, word in words.items()}
    text = TEMPLATE.format(imports=IMPORTS if reads else "", reads=READS if reads else "", **constants)
    return bytes(wasmtime.wat2wasm(text))


def build_request(number: int, *, key: bytes, output: bytes) -> bytes:
    """Return the bytes that make the module with this number read a key and return an output."""
    return _marker(number) + bytes([len(key)]) + len(output).to_bytes(4, "little") + key + output


def _marker(number: int) -> bytes:
    return b"#@%d!" % number
