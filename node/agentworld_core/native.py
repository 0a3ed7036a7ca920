"""Interface to the optional Rust extension, which speeds up the codec, signatures, the state tree and module calls.

The extension is only a fast path, and never rejects an input. If it is missing or cannot handle an input, these
functions return None or False. The caller then falls back to the Python implementation, which raises any error.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from types import UnionType
from typing import Any, NamedTuple, Protocol

from agentworld_core.codec_plans import plan_of

try:
    import agentworld_native as _installed
except ModuleNotFoundError:
    _installed, _failure = None, "is missing"
except ImportError as error:  # for example, built for another platform
    _installed, _failure = None, f"cannot be loaded ({error})"
else:
    _failure = "does not match the version of agent-world"

# The version of the interface between this module and the extension. Both sides must have the same number.
INTERFACE = 13
_ACTION_SCHEMA_NUMBER = 1
_SEED_BYTES = 32


class TreeNode(Protocol):
    """A node of a state tree that is stored in Rust. It also has the attributes of ``world.tree.Leaf`` or ``Inner``."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        ...

    def page(self, start: bytes, end: bytes, reverse: bool, room: int) -> tuple[bytes, int] | None:
        """Return one encoded page of the entries between the keys ``start`` and ``end``, and the number of its entries.

        This serves a module's range scan of the state. ``room`` limits the page's size in bytes, but the first entry is
        always included. Return None if a key is not valid UTF-8.
        """
        ...


class Overlay(Protocol):
    """A state tree with uncommitted changes on top of it, from which modules read without entering Python."""

    def update(
        self,
        ids: list[Any],
        changed: dict[Any, Any],
        codecs: dict[type[Any], Any],
        fallback: Callable[[Any], tuple[bytes, bytes | None]],
    ) -> None:
        """Take over the current values of some records of a draft. Only the classes in ``codecs`` count."""
        ...


class ReadSet(Protocol):
    """The state reads and scans of a speculative module call, with their results."""

    def matches(self, world: Overlay) -> bool:
        """Return whether every recorded read and scan has the same result in this state."""
        ...


class Slot(Protocol):
    """Calls one module. It resets the instance of the last call instead of creating another.

    It is created from the addresses of the wasmtime engine and of the linked module, which must outlive it.
    """

    def call(self, call: object, ticks: int, world: Overlay | None) -> tuple[bytes | None, int, bool]:
        """Call a module, and return its output, the fuel that it used and whether it has read the state.

        ``ticks`` is the time limit, in ticks of wasmtime's epoch counter. Reads are served from ``world``, or without
        one by the call's own reader, whose exceptions propagate.

        If Rust cannot complete the call, the caller must repeat it in Python. The output is then None, and the number
        is the time limit for that repetition, which is 0 if the time is up.
        """
        ...

    def clear(self) -> None:
        """Return the kept instance to wasmtime's pool."""
        ...


class RecordLayout(NamedTuple):
    """How the encoding of a state record differs from a map of its fields.

    Each of the ``constants`` has a field's name, its usual value, and the encoding of that value, or None if the field
    is then left out. Python handles the records with any other value. A *bare* record is stored as its only field.
    The only field of an *encoded* record has the stored bytes.
    """

    constants: tuple[tuple[str, object, bytes | None], ...] = ()
    is_bare: bool = False
    is_encoded: bool = False


def usable(installed: Any) -> Any:
    """Return the imported extension module if its interface version matches ours, otherwise None."""
    return installed if getattr(installed, "INTERFACE", None) == INTERFACE else None


library = usable(_installed)
why_unused = _failure if library is None else ""
"""The reason why the extension is not used, or an empty string if it is."""


def read_message(cls: type[Any], data: bytes) -> Any:
    """Decode a canonically encoded message in Rust. Return None if the caller must fall back to Python."""
    if library is None:
        return None
    codec = _codec_of(cls)
    return None if codec is None else codec.read(data)


def write_message(message: Any, fields: Mapping[str, Any] | None = None) -> bytes | None:
    """Encode a message in Rust, with ``fields`` overriding its own. Return None if the caller must fall back."""
    codec = None if library is None else _codec_of(type(message))
    if codec is None:
        return None
    overrides = [(plan_of(type(message)).positions[name] - 1, item) for name, item in fields.items()] if fields else ()
    encoding: bytes | None = codec.write(message, overrides)
    return encoding


def create_record_codec(cls: type[Any], field_types: Mapping[str, Any], layout: RecordLayout) -> Any:
    """Create the Rust codec of a class of state records, given the type of each field by its encoded name.

    Returns None if the class has no slots, or if its key formats a number.
    """
    key_parts = cls.KEY.split("{}")
    if "__slots__" not in vars(cls) or any("{" in part for part in key_parts):
        return None
    constants = {name: (value, encoding) for name, value, encoding in layout.constants}
    fields = [
        (name, getattr(cls, field.name), None if kind is UnionType else kind, constants.get(name))
        for field, (name, kind) in zip(dataclasses.fields(cls), field_types.items(), strict=True)
    ]
    return library.RecordCodec(cls, key_parts, fields, layout.is_bare, layout.is_encoded)


def read_value(data: bytes) -> tuple[Any] | None:
    """Decode schemaless data in Rust, and return it in a 1-tuple. Return None if the caller must fall back."""
    decoded: tuple[Any] | None = None if library is None else library.read_value(data)
    return decoded


def write_value(value: object, depth: int) -> bytes | None:
    """Encode schemaless data in Rust, starting at nesting level ``depth``. Return None if the caller must fall back."""
    encoding: bytes | None = None if library is None else library.write_value(value, depth)
    return encoding


def accept_actions(encodings: Sequence[bytes], world_id: str, max_nonce: int) -> list[bool]:
    """Validate encoded actions and verify their signatures in Rust, without holding the GIL.

    Returns True for each valid action. False means that the caller must check the action in Python. The codec must
    already have accepted the encodings.
    """
    if library is None:
        return [False] * len(encodings)
    accepted: list[bool] = library.accept_actions(encodings, world_id, max_nonce)
    return accepted


def expand_key(seed: bytes) -> tuple[bytes, Callable[[bytes], bytes]] | None:
    """Return the public key of an Ed25519 seed and a function that signs with it, or None to fall back."""
    if library is None or type(seed) is not bytes or len(seed) != _SEED_BYTES:
        return None
    key = library.SigningKey(seed)
    return key.public_key(), key.sign


def use_wasmtime(version: str, sizes: Sequence[int], address_of: Callable[[str], int]) -> int | None:
    """Bind the extension to the loaded wasmtime library, so that it can call modules directly.

    ``address_of`` resolves the name of a C function in that library. ``sizes`` are the sizes of its C structures for an
    instance, an export, a raw value and a typed one. Returns the address of the host function that modules must import,
    or None if the extension is missing or does not support this wasmtime version.
    """
    address: int | None = None if library is None else library.use_wasmtime(version, sizes, address_of)
    return address


def call_in_a_row(
    slot: Slot,
    call: object,
    *,
    ticks: int,
    world: Overlay | None,
    rows: bytes,
    state: bytes,
    inputs: Sequence[tuple[bytes, bytes]],
) -> list[tuple[bytes, bytes, int, ReadSet | None]]:
    """Make several calls as ``Slot.call`` does, but speculatively. Each call sees the writes of the previous ones.

    ``state`` is the module's encoded state before the first call. A call's input is the current state, placed between
    the two byte strings of its entry in ``inputs``. ``rows`` is the key prefix of the module's table rows in ``world``.
    If that is None, the calls cannot read.

    Returns the input state, output, fuel usage and read set of each call. The list ends before the first call that must
    be run in Python.
    """
    results: list[Any] = library.call_in_a_row(slot, call, ticks, world, rows, state, inputs)
    return results


_codecs: dict[type[Any], Any] = {}


def _codec_of(cls: type[Any]) -> Any:
    """Return the cached Rust codec of a message class, or None if only Python can handle the class."""
    if cls not in _codecs:
        _codecs[cls] = _create_codec(cls)
    return _codecs[cls]


def _create_codec(cls: type[Any]) -> Any:
    """Create the Rust codec of a message class.

    Returns None if the class has ``__post_init__``, has no slots, or has a rule that the extension does not know.
    """
    if hasattr(cls, "__post_init__") or "__slots__" not in vars(cls):
        return None
    plan = plan_of(cls)
    try:
        return library.MessageCodec(
            cls,
            plan.number,
            [(getattr(cls, name), _with_codecs(codec.form)) for name, codec in plan.fields],
            plan.appended,
            getattr(cls, "_encoding", None),
            getattr(cls, "_content_id") if plan.number == _ACTION_SCHEMA_NUMBER else None,  # noqa: B009 - only for actions
        )
    except ValueError:
        return None


def _with_codecs(form: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return a field description with each message class replaced by its Rust codec.

    Raises ValueError if one of the classes has none.
    """
    name, *rest = form
    if name == "message":
        codecs = [_codec_of(cls) for cls in rest[0]]
        if None in codecs:
            raise ValueError("a nested message has no codec")
        return name, codecs
    if name in ("optional", "list"):
        return name, _with_codecs(rest[0]), *rest[1:]
    return form
