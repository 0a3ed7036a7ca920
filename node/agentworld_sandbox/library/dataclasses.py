"""A subset of Python's ``dataclasses`` for rule scripts.

MicroPython does not keep annotations, so agentworld_sandbox.dialect adds a tuple of field names to each class as
``__annotations__``. In it, ``*`` stands for ``KW_ONLY``, and the name of an ``InitVar`` starts with ``!``.
"""

import copy


class _Missing:
    def __repr__(self):
        return "MISSING"


MISSING = _Missing()
KW_ONLY = InitVar = None


class FrozenInstanceError(AttributeError):
    pass


class Field:
    def __init__(self, default, default_factory, init, repr, hash, compare, metadata, kw_only):
        self.name = ""
        self.default, self.default_factory, self.init, self.repr = default, default_factory, init, repr
        self.hash, self.compare, self.metadata, self.kw_only = hash, compare, metadata or {}, kw_only
        self.only_given = False


def field(
    *, default=MISSING, default_factory=MISSING, init=True, repr=True, hash=None, compare=True, metadata=None,
    kw_only=MISSING
):  # fmt: skip
    if default is not MISSING and default_factory is not MISSING:
        raise ValueError("cannot specify both default and default_factory")
    return Field(default, default_factory, init, repr, hash, compare, metadata, kw_only)


def _fields_of(cls, kw_only):
    """Return a class's fields by name, inherited ones first, and replace its Field attributes with their defaults."""
    found = {}
    for base in reversed(cls.__bases__):
        found.update(getattr(base, "_all_fields", {}))
    own = cls.__dict__
    for name in own.get("__annotations__", ()):
        if name == "*":
            kw_only = True
            continue
        only_given, name = name[0] == "!", name.lstrip("!")
        default = own.get(name, MISSING)
        one = default if isinstance(default, Field) else field(default=default)
        if isinstance(one.default, (list, dict, set)):
            kind = type(one.default)
            raise ValueError(f"mutable default {kind} for field {name} is not allowed: use default_factory")
        one.name, one.only_given = name, only_given
        one.kw_only = kw_only if one.kw_only is MISSING else one.kw_only
        found[name] = one
        if one.default is not MISSING:
            setattr(cls, name, one.default)
        elif name in own:
            delattr(cls, name)
    return found


def dataclass(
    cls=None, *, init=True, repr=True, eq=True, order=False, unsafe_hash=False, frozen=False, match_args=True,
    kw_only=False, slots=False
):  # fmt: skip
    if cls is None:
        return lambda given: dataclass(
            given, init=init, repr=repr, eq=eq, order=order, unsafe_hash=unsafe_hash, frozen=frozen, kw_only=kw_only
        )
    if order and not eq:
        raise ValueError("eq must be true if order is true")
    own, every = cls.__dict__, _fields_of(cls, kw_only)
    fields = [one for one in every.values() if not one.only_given]
    places = [one.name for one in every.values() if one.init and not one.kw_only]
    after = ""
    for name in places:
        one = every[name]
        if one.default is not MISSING or one.default_factory is not MISSING:
            after = name
        elif after:
            raise TypeError(f"non-default argument '{name}' follows default argument '{after}'")
    compared = [one.name for one in fields if one.compare]

    def make(self, *given, **named):
        if len(given) > len(places):
            raise TypeError(f"{cls.__name__}() takes {len(places)} values by their places, not {len(given)}")
        values, more = dict(zip(places, given)), []
        for name in named:
            if name in values or name not in every or not every[name].init:
                raise TypeError(f"{cls.__name__}() got an unexpected or a second value for '{name}'")
        values.update(named)
        for name, one in every.items():
            if name in values:
                value = values[name]
            elif one.default_factory is not MISSING:
                value = one.default_factory()
            elif one.default is not MISSING:
                value = one.default
            elif one.init:
                raise TypeError(f"{cls.__name__}() missing a value for '{name}'")
            else:
                continue
            if one.only_given:
                more.append(value)
            else:
                object.__setattr__(self, name, value)
        if hasattr(self, "__post_init__"):
            self.__post_init__(*more)

    def as_text(self):
        parts = [f"{one.name}={getattr(self, one.name)!r}" for one in fields if one.repr]
        return type(self).__name__ + "(" + ", ".join(parts) + ")"

    def fixed(self, name, value=None):
        raise FrozenInstanceError(f"cannot assign to field '{name}'")

    def key(self):
        return tuple([getattr(self, name) for name in compared])

    def ordered(name, compare):
        def method(self, other):
            return compare(key(self), key(other)) if type(self) is type(other) else NotImplemented

        if name in own:
            raise TypeError(f"Cannot overwrite attribute {name} in class {cls.__name__}")
        setattr(cls, name, method)

    cls._all_fields = every
    cls.__dataclass_fields__ = {one.name: one for one in fields}
    if init:
        cls.__init__ = make
    if repr and "__repr__" not in own:
        cls.__repr__ = as_text
    if eq and "__eq__" not in own:
        cls.__eq__ = lambda self, other: key(self) == key(other) if type(self) is type(other) else NotImplemented
    hashed = [one.name for one in fields if (one.compare if one.hash is None else one.hash)]
    if unsafe_hash or (eq and frozen and "__hash__" not in own):
        cls.__hash__ = lambda self: hash(tuple([getattr(self, name) for name in hashed]))
    elif eq and "__hash__" not in own:
        cls.__hash__ = None
    if frozen:
        cls.__setattr__ = cls.__delattr__ = fixed
    if order:
        ordered("__lt__", lambda one, other: one < other)
        ordered("__le__", lambda one, other: one <= other)
        ordered("__gt__", lambda one, other: one > other)
        ordered("__ge__", lambda one, other: one >= other)
    return cls


def is_dataclass(obj):
    return hasattr(obj, "__dataclass_fields__")


def fields(class_or_instance):
    if not is_dataclass(class_or_instance):
        raise TypeError("must be called with a dataclass type or instance")
    return tuple(class_or_instance.__dataclass_fields__.values())


def _plain(value, made):
    """Recursively copy a value, and convert each dataclass in it by calling ``factory`` with its (name, value)
    pairs.
    """
    if is_dataclass(value) and not isinstance(value, type):
        return made([(one.name, _plain(getattr(value, one.name), made)) for one in fields(value)])
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*[_plain(item, made) for item in value])
    if isinstance(value, (list, tuple)):
        return type(value)([_plain(item, made) for item in value])
    if isinstance(value, dict):
        return {_plain(key, made): _plain(item, made) for key, item in value.items()}
    return copy.deepcopy(value)


def asdict(obj, *, dict_factory=dict):
    if isinstance(obj, type):
        raise TypeError("asdict() should be called on dataclass instances")
    return _plain(obj, dict_factory)


def astuple(obj, *, tuple_factory=tuple):
    return _plain(obj, lambda pairs: tuple_factory([value for _, value in pairs]))


def replace(obj, **changes):
    values = {one.name: getattr(obj, one.name) for one in fields(obj) if one.init}
    for one in fields(obj):
        if not one.init and one.name in changes:
            raise TypeError(f"field {one.name} is declared with init=False, it cannot be specified with replace()")
    return type(obj)(**{**values, **changes})
