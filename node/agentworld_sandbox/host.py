"""The two functions that a module may import: they read the world of the call that runs on this thread.

They go through wasmtime's C interface: its Python classes take 30 us for each call, this takes 3.
"""

from __future__ import annotations

import ctypes
import threading
from ctypes import c_size_t, c_ubyte, c_uint32, c_void_p, sizeof
from importlib import metadata
from typing import Any

import wasmtime
from wasmtime import _bindings as native
from wasmtime._ffi import dll

from agentworld_core.native import use_wasmtime
from agentworld_core.world.modules.sandbox import HOST_FUNCTIONS, PAGE_BYTES, READ_FUEL, CallFailed, Readable
from agentworld_core.world.tree import MAX_KEY_BYTES

_Callback = ctypes.CFUNCTYPE(c_size_t, c_void_p, c_void_p, c_void_p, c_size_t)
_NO_FINALIZER = ctypes.cast(0, ctypes.CFUNCTYPE(None, c_void_p))
_running = threading.local()
_TAKEN_OF_KEY = MAX_KEY_BYTES + 1
"""More changes no answer, and no fuel pays for it."""


class WorldAccess:
    """What the module of one call reads, what it has cost, and why that ended the call."""

    __slots__ = ("_context", "_fuel", "_memory", "_size", "_view", "_world", "charged", "stopped")

    def __init__(self, world: Readable | None, fuel: int):
        self._world: Readable = _NOTHING if world is None else world
        self._fuel = fuel
        self._memory: Any = None
        self._size = 0
        self._view = memoryview(bytearray())
        self.charged = 0
        self.stopped: BaseException | None = None
        _running.access = self

    def begin(self, context: Any, memory: Any) -> None:
        """Says where the memory is; before that, nothing can be read."""
        self._context, self._memory = context, memory

    def read(self, at: int, size: int, into: int, room: int) -> int:
        """Writes the value of a key into the memory and returns its size; only that when there is no room, or -1."""
        self._charge(READ_FUEL)
        self._reach(at + size)
        value = self._world.read(self._key(at, size))
        if value is None:
            return -1
        length = len(value)
        if length <= room:
            self._reach(into + length)
            self._view[into : into + length] = value
        return length

    def scan(self, at: int, size: int, end: int, end_size: int, into: int, room: int) -> int:
        """Writes a list of keys and values into the memory and returns its size; only that when there is no room."""
        self._charge(READ_FUEL)
        self._reach(max(at + size, end + end_size))
        page, count = self._world.scan(self._key(at, size), self._key(end, end_size), min(room, PAGE_BYTES))
        self._charge(READ_FUEL // 5 * count)
        if len(page) <= room:
            self._reach(into + len(page))
            self._view[into : into + len(page)] = page
        return len(page)

    def _key(self, at: int, size: int) -> bytes:
        return bytes(self._view[at : at + min(size, _TAKEN_OF_KEY)])

    def _charge(self, fuel: int) -> None:
        self.charged += fuel
        if self.charged > self._fuel:
            raise CallFailed("out_of_fuel", "the call has read more than its fuel pays for")

    def _reach(self, end: int) -> None:
        """Looks again how large the memory is where something lies behind what is known."""
        if end <= self._size:
            return
        if self._memory is not None:
            self._size = native.wasmtime_memory_data_size(self._context, self._memory)
            start = ctypes.addressof(native.wasmtime_memory_data(self._context, self._memory).contents)
            self._view = memoryview((c_ubyte * self._size).from_address(start)).cast("B")
        if end > self._size:
            raise CallFailed("trap", "the module names a place outside of its memory")


class _Nothing:
    """The world of a call that is given none."""

    def read(self, _key: bytes) -> bytes | None:
        raise CallFailed("trap", "the module is given nothing here")

    def scan(self, _start: bytes, _end: bytes, _room: int) -> tuple[bytes, int]:
        raise CallFailed("trap", "the module is given nothing here")


_NOTHING = _Nothing()


def forget() -> None:
    """Lets go of the memory of the last call on this thread, which is that of another one soon."""
    _running.access = None


def _answer(name: str, count: int) -> Any:
    kind, end = c_uint32 * (4 * count), 4 * count  # a value has 16 bytes
    ask = getattr(WorldAccess, name)

    def call(_env: Any, _caller: Any, values: int, _count: Any) -> int:
        access = _running.access
        try:
            numbers = kind.from_address(values)
            numbers[0] = ask(access, *numbers[0:end:4])
        except BaseException as error:  # noqa: BLE001 - none may pass through the engine
            access.stopped = error
            return ctypes.cast(native.wasmtime_trap_new(b"stopped", 7), c_void_p).value or 0
        return 0

    return _Callback(call)


_ANSWERS = {name: _answer(name, count) for name, count in HOST_FUNCTIONS.items()}


def address_of(pointer: Any) -> int:
    """Returns the address that a pointer or a function of ctypes has."""
    return ctypes.cast(pointer, c_void_p).value or 0


_QUICK = use_wasmtime(
    metadata.version("wasmtime"),
    [sizeof(kind) for kind in (native.wasmtime_instance_t, native.wasmtime_extern_t, native.wasmtime_val_raw_t)],
    lambda name: address_of(getattr(dll, name)),
)
"""What answers in calls that the native package makes, and calls the function that is its data in all others."""


def give_world(linker: wasmtime.Linker) -> None:
    """Defines the functions for all modules that are linked."""
    i32 = wasmtime.ValType.i32()
    for name, count in HOST_FUNCTIONS.items():
        kind = wasmtime.FuncType([i32] * count, [i32])
        answer = address_of(_ANSWERS[name])
        callback = ctypes.cast(_QUICK or answer, native.wasmtime_func_unchecked_callback_t)
        error: Any = native.wasmtime_linker_define_func_unchecked(
            linker.ptr(), b"agentworld", 10, name.encode(), len(name), kind.ptr(), callback, answer, _NO_FINALIZER
        )
        assert not error
