"""A stub of Python's ``typing`` for rule scripts. MicroPython ignores annotations, so the names only have to exist."""

TYPE_CHECKING = False
Protocol = object


class TypedDict:
    def __new__(cls, *args, **kwargs):
        if cls is TypedDict:
            return type(args[0], (cls,), {"__annotations__": tuple(args[1])})
        return dict(*args, **kwargs)


class _Anything:
    """A placeholder for any name in ``typing``. It supports subscripts, ``|``, calls and use as a decorator."""
    def __call__(self, *args, **kwargs):
        return args[-1] if args and callable(args[-1]) else self

    def __getitem__(self, key):
        return self

    def __or__(self, other):
        return self

    __ror__ = __or__


class _Generic:
    def __getitem__(self, key):
        return object


Generic = _Generic()


def cast(typ, val):
    return val


def __getattr__(name):
    return _Anything()
