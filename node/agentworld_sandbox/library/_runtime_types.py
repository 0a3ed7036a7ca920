"""Types as values: ``list[int]``, ``int | None``, and the names in ``typing`` that do something at run time.

MicroPython cannot subscript a class or join two classes with ``|``, so agentworld_sandbox.script_types wraps such an
operand in ``_typed``. Only a script that needs this file has it, and the file then completes the stub in typing.py.
"""

import builtins
import collections
import typing

_Anything = typing._Anything
_NoneType = type(None)


class _Union:
    """One or several types, as an operand of ``[]`` or ``|``, or as the result of ``|``."""
    def __init__(self, members):
        self.members = []
        for member in members:
            for part in member.members if isinstance(member, _Union) else [_NoneType if member is None else member]:
                if part not in self.members:
                    self.members.append(part)

    def __getitem__(self, arguments):
        if self.members == [_NoneType]:
            raise TypeError("'NoneType' object is not subscriptable")
        return self.members[0] if len(self.members) == 1 else self

    def __or__(self, other):
        if other is None or isinstance(other, (type, _Union, _Anything, _NewType)):
            return _Union([self, other])
        return NotImplemented

    __ror__ = __or__

    def __eq__(self, other):
        return isinstance(other, _Union) and set(self.members) == set(other.members)

    def __hash__(self):
        return len(self.members)


class _Form:
    """A name such as ``Optional``, whose subscript is computed by a function from the tuple of its arguments."""
    def __init__(self, compute):
        self.compute = compute

    def __getitem__(self, arguments):
        return self.compute(arguments if isinstance(arguments, tuple) else (arguments,))


class _NewType:
    def __init__(self, name, tp):
        self.__name__ = name

    def __call__(self, value):
        return value

    def __or__(self, other):
        return _Union([self, other])

    __ror__ = __or__


_ITERATORS = (enumerate, filter, map, reversed, zip, type(iter([])), type(item for item in ()))
_SEQUENCES = (bytearray, bytes, collections.deque, list, range, str, tuple)
_SETS = (set, frozenset, type({}.keys()))
_COLLECTIONS = (dict, *_SEQUENCES, *_SETS)
# The built-in types that have a special method. MicroPython does not show these methods as attributes.
_BUILT_IN_METHODS = {
    "__abs__": (int, float),
    "__contains__": _COLLECTIONS,
    "__float__": (int, float),
    "__getitem__": (dict, *_SEQUENCES),
    "__int__": (int, float),
    "__iter__": _COLLECTIONS + _ITERATORS,
    "__len__": _COLLECTIONS,
    "__lt__": (object,),
    "__next__": _ITERATORS,
}
_subclasses = {}
"""The built-in types that count as subclasses of each abstract class."""
_members = {}
"""The attributes that make a value an instance of each protocol."""


def _has_member(value, name):
    if name == "__call__":
        return callable(value)
    if name == "__hash__":
        return not isinstance(value, (bytearray, dict, list, set)) and getattr(value, name, True) is not None
    return isinstance(value, _BUILT_IN_METHODS.get(name, ())) or hasattr(value, name)


def _list_classes(kinds):
    """Return the classes in nested tuples and unions."""
    if isinstance(kinds, (tuple, _Union)):
        parts = kinds if isinstance(kinds, tuple) else kinds.members
        return [kind for part in parts for kind in _list_classes(part)]
    return [kinds, *_subclasses.get(kinds, ())]


def _is_instance(value, kinds):
    for kind in _list_classes(kinds):
        if isinstance(value, kind) or (kind in _members and all([_has_member(value, name) for name in _members[kind]])):
            return True
    return False


def _is_subclass(cls, kinds):
    for kind in _list_classes(kinds):
        if issubclass(cls, kind):
            return True
        if kind in _members and all(
            [issubclass(cls, _BUILT_IN_METHODS.get(name, ())) or hasattr(cls, name) for name in _members[kind]]
        ):
            return True
    return False


def _typed(value):
    """Return a replacement that understands type expressions for a class, None, ``isinstance`` and ``issubclass``."""
    if value is None or isinstance(value, type):
        return _Union([value])
    if value is isinstance:
        return _is_instance
    return _is_subclass if value is issubclass else value


def _list_members(protocol):
    names = [name for name in protocol.__dict__ if name not in ("__annotations__", "__module__", "__qualname__")]
    inherited = [name for base in protocol.__bases__ if base is not object for name in _list_members(base)]
    return [*names, *protocol.__dict__.get("__annotations__", ()), *inherited]


def _runtime_checkable(cls):
    _members[cls] = _list_members(cls)
    return cls


def _assert_never(value):
    raise AssertionError(f"Expected code to be unreachable, but got: {value!r}")


def _define_classes(registry, classes):
    for name, entry in classes.items():
        setattr(typing, name, type(name, (), {}))
        registry[getattr(typing, name)] = entry


_define_classes(_subclasses, {
    "AbstractSet": _SETS, "Mapping": (dict,), "MutableMapping": (dict,), "MutableSet": (set,), "Sequence": _SEQUENCES,
    "MutableSequence": (bytearray, collections.deque, list), "Generator": _ITERATORS[-1:],
})  # fmt: skip
_define_classes(_members, {
    "Callable": ("__call__",), "Collection": ("__contains__", "__iter__", "__len__"), "Container": ("__contains__",),
    "Hashable": ("__hash__",), "Iterable": ("__iter__",), "Iterator": ("__iter__", "__next__"), "Sized": ("__len__",),
    "SupportsAbs": ("__abs__",), "SupportsFloat": ("__float__",), "SupportsInt": ("__int__",),
})  # fmt: skip
typing.Iterator.__iter__ = lambda self: self
typing.Dict, typing.FrozenSet, typing.List, typing.Tuple, typing.Type = dict, frozenset, list, tuple, type
typing.Counter, typing.DefaultDict = collections.Counter, collections.defaultdict
typing.Deque, typing.OrderedDict = collections.deque, collections.OrderedDict
typing.Set, typing.Text = set, str
typing.Annotated = _Form(lambda arguments: arguments[0])
typing.Optional = _Form(lambda arguments: _Union([arguments[0], None]))
typing.Union = _Form(_Union)
typing.NewType, typing.runtime_checkable = _NewType, _runtime_checkable
typing.TypeVar = lambda *args, **kwargs: _Anything()
typing.assert_never = _assert_never
typing.assert_type = typing.reveal_type = lambda value, *args: value
builtins._agentworld_typed = _typed
