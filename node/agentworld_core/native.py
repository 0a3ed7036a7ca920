"""Interface to the optional Rust extension, which speeds up the codec, signatures, the state tree and module calls.

The extension never refuses an input. If it returns None or False, the Python code decides, and raises the error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from agentworld_core.codec_plans import plan_of

try:
    import agentworld_native as _installed
except ModuleNotFoundError:
    _installed, _failure = None, "is missing"
except ImportError as error:  # of an installation for another system
    _installed, _failure = None, f"cannot be loaded ({error})"
else:
    _failure = "is of another version than agent-world"

INTERFACE = 7
_ACTION = 1


class TreeNode(Protocol):
    """A node of a state tree that is stored in Rust. It also has the attributes of ``world.tree.Leaf`` or ``Inner``."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        ...

    def page(self, start: bytes, end: bytes, reverse: bool, room: int) -> tuple[bytes, int] | None:
        """Return the page that answers a module's scan, and its number of entries; None if a key is not text."""
        ...


class ReadSet(Protocol):
    """The reads and scans of a speculative call, with the answers that it got."""

    def reads_match(self, root: TreeNode) -> bool:
        """Return whether each read gets the same answer from this tree."""
        ...

    def scans_match(self, root: TreeNode) -> bool:
        """Return whether each scan gets the same answer from this tree."""
        ...


def usable(installed: Any) -> Any:
    """Returns the package if it is one for this version of the code, None otherwise."""
    return installed if getattr(installed, "INTERFACE", None) == INTERFACE else None


library = usable(_installed)
why_unused = _failure if library is None else ""
"""What is wrong with the package, empty where it is used."""


def read_message(cls: type[Any], data: bytes) -> Any:
    """Returns the message whose one encoding is ``data``, None for what Python must judge."""
    if library is None:
        return None
    codec = _codec_of(cls)
    return None if codec is None else codec.read(data)


def write_message(message: Any, fields: Mapping[str, Any] | None = None) -> bytes | None:
    """Returns the one encoding of a message, with these fields instead of its own; None for what Python must judge."""
    codec = None if library is None else _codec_of(type(message))
    if codec is None:
        return None
    instead = [(plan_of(type(message)).places[name] - 1, item) for name, item in fields.items()] if fields else ()
    written: bytes | None = codec.write(message, instead)
    return written


def read_value(data: bytes) -> tuple[Any] | None:
    """Returns the data without a schema whose one encoding is ``data``, None for what Python must judge."""
    found: tuple[Any] | None = None if library is None else library.read_value(data)
    return found


def write_value(value: object, depth: int) -> bytes | None:
    """Returns the one encoding of data without a schema, None for what Python must judge."""
    written: bytes | None = None if library is None else library.write_value(value, depth)
    return written


def accept_actions(encodings: Sequence[bytes], world_id: str, most_nonce: int) -> list[bool]:
    """Says of each encoded action whether it is right and signed, all without the interpreter's lock.

    False is for Python to judge. The encodings must be those of messages that the codec has accepted.
    """
    if library is None:
        return [False] * len(encodings)
    accepted: list[bool] = library.accept_actions(encodings, world_id, most_nonce)
    return accepted


def use_wasmtime(version: str, sizes: Sequence[int], address_of: Callable[[str], int]) -> int | None:
    """Lets modules be called by the functions of this wasmtime, and returns the address of what they are to import.

    None is for a version that the package does not know. ``sizes`` are those of the structures of an instance, an
    export and a value.
    """
    answer: int | None = None if library is None else library.use_wasmtime(version, sizes, address_of)
    return answer


def call_module(engine: int, linked: int, call: object, ticks: int) -> tuple[bytes | None, int]:
    """Returns the output of a call and the fuel that it used.

    For what Python must judge, it returns None and how many ticks Python's own call may take: none where the time of
    the call is over. What a read of the world raises is raised. The engine and the linked module are given by their
    addresses.
    """
    if library is None:
        return None, ticks
    made: tuple[bytes | None, int] = library.call_module(engine, linked, call, ticks)
    return made


def call_in_a_row(
    engine: int,
    linked: int,
    call: object,
    *,
    ticks: int,
    root: TreeNode | None,
    rows: bytes,
    state: bytes,
    inputs: Sequence[tuple[bytes, bytes]],
) -> list[tuple[bytes, bytes, int, ReadSet | None]]:
    """Makes calls one after the other, each on the state and the rows that those before it leave.

    An input is what comes before the state and what comes behind it; the keys of the module's rows begin with ``rows``.
    Of each call up to the first that Python must judge it returns the state that it was given, its output, the fuel
    that it used, and its reads and scans. These are answered from the tree ``root``. Without it, no call can read.
    """
    if library is None:
        return []
    made: list[Any] = library.call_in_a_row(engine, linked, call, ticks, root, rows, state, inputs)
    return made


_codecs: dict[type[Any], Any] = {}


def _codec_of(cls: type[Any]) -> Any:
    """Returns what reads and writes messages of a class, None where Python must; made when it is asked for first."""
    if cls not in _codecs:
        _codecs[cls] = _new_codec(cls)
    return _codecs[cls]


def _new_codec(cls: type[Any]) -> Any:
    """Returns None for a class without slots, or with a rule that the package does not know."""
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
            getattr(cls, "_content_id") if plan.number == _ACTION else None,  # noqa: B009 - the others are not asked
        )
    except ValueError:
        return None


def _with_codecs(form: tuple[Any, ...]) -> tuple[Any, ...]:
    """Returns the form of a field with a codec in the place of each message class."""
    name, *rest = form
    if name == "message":
        codecs = [_codec_of(cls) for cls in rest[0]]
        if None in codecs:
            raise ValueError("a message inside has no codec")
        return name, codecs
    if name in ("optional", "list"):
        return name, _with_codecs(rest[0]), *rest[1:]
    return form
