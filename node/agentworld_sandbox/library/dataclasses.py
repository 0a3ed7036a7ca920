"""A subset of Python's ``dataclasses`` for rule scripts.

MicroPython does not keep annotations, so agentworld_sandbox.rewrites adds a tuple of field names to each class as
``__annotations__``. In it, ``*`` stands for ``KW_ONLY``, and the name of an ``InitVar`` starts with ``!``.
"""

import copy


class _MISSING_TYPE:
    pass


class _MappingProxy:
    def __init__(self, mapping):
        self._mapping = mapping

    def __getattr__(self, name):
        if name not in ("copy", "get", "items", "keys", "values"):
            raise AttributeError(name)
        return getattr(self._mapping, name)

    __getitem__, __contains__ = lambda self, key: self._mapping[key], lambda self, key: key in self._mapping
    __iter__, __len__ = lambda self: iter(self._mapping), lambda self: len(self._mapping)
    __eq__, __or__ = lambda self, other: self._mapping == other, lambda self, other: self._mapping | other
    __str__, __repr__ = lambda self: str(self._mapping), lambda self: f"mappingproxy({self._mapping!r})"


MISSING = _MISSING_TYPE()
KW_ONLY = InitVar = None


class FrozenInstanceError(AttributeError):
    pass


class Field:
    def __init__(self, default, default_factory, init, repr, hash, compare, metadata, kw_only):
        self.name = ""
        self.default, self.default_factory, self.init, self.repr = default, default_factory, init, repr
        self.hash, self.compare, self.kw_only = hash, compare, kw_only
        self.metadata = _MappingProxy({} if metadata is None else metadata)
        self.is_init_var = False


def field(
    *, default=MISSING, default_factory=MISSING, init=True, repr=True, hash=None, compare=True, metadata=None,
    kw_only=MISSING
):  # fmt: skip
    if default is not MISSING and default_factory is not MISSING:
        raise ValueError("cannot specify both default and default_factory")
    if metadata is not None and not hasattr(metadata, "keys"):
        raise TypeError("metadata must be a mapping")
    return Field(default, default_factory, init, repr, hash, compare, metadata, kw_only)


def _collect_fields(cls, kw_only):
    """Return a class's fields by name, inherited ones first, and replace its Field attributes with their defaults."""
    by_name = {}
    for base in reversed(cls.__bases__):
        by_name.update(getattr(base, "_all_fields", {}))
    namespace = cls.__dict__
    for name in namespace.get("__annotations__", ()):
        if name == "*":
            if namespace["__annotations__"].count(name) > 1:
                raise TypeError("KW_ONLY has already been specified")
            kw_only = True
            continue
        is_init_var, name = name[0] == "!", name.lstrip("!")
        default = getattr(cls, name, MISSING)
        spec = default if isinstance(default, Field) else field(default=default)
        if is_init_var and spec.default_factory is not MISSING:
            raise TypeError(f"field {name} cannot have a default factory")
        if not is_init_var and _is_unhashable(spec.default):
            kind = type(spec.default)
            raise ValueError(f"mutable default {kind} for field {name} is not allowed: use default_factory")
        spec.name, spec.is_init_var = name, is_init_var
        spec.kw_only = kw_only if spec.kw_only is MISSING else spec.kw_only
        by_name[name] = spec
        if spec.default is not MISSING:
            setattr(cls, name, spec.default)
        elif name in namespace:
            delattr(cls, name)
    for name, value in cls.__dict__.items():
        if isinstance(value, Field):
            raise TypeError(f"{name!r} is a field but has no type annotation")
    return by_name


def _is_unhashable(value):
    try:
        hash(value)
    except TypeError:
        return not isinstance(value, tuple)
    return False


def _create_init(cls, all_fields, frozen):
    positional = [spec.name for spec in all_fields.values() if spec.init and not spec.kw_only]
    last_default = ""
    for name in positional:
        spec = all_fields[name]
        if spec.default is not MISSING or spec.default_factory is not MISSING:
            last_default = name
        elif last_default:
            raise TypeError(f"non-default argument '{name}' follows default argument '{last_default}'")

    def __init__(_self, *args, **kwargs):
        if len(args) > len(positional):
            raise TypeError(f"{cls.__name__}() takes {len(positional)} values by their places, not {len(args)}")
        values, init_vars = dict(zip(positional, args)), []
        for name in kwargs:
            if name in values or name not in all_fields or not all_fields[name].init:
                raise TypeError(f"{cls.__name__}() got an unexpected or a second value for '{name}'")
        values.update(kwargs)
        for name, spec in all_fields.items():
            if name in values:
                value = values[name]
            elif spec.default_factory is not MISSING:
                value = spec.default_factory()
            elif spec.default is not MISSING and spec.init:
                value = spec.default
            elif spec.init:
                raise TypeError(f"{cls.__name__}() missing a value for '{name}'")
            else:
                continue
            if spec.is_init_var:
                init_vars.append(value)
            elif frozen:
                object.__setattr__(_self, name, value)
            else:
                setattr(_self, name, value)
        if hasattr(_self, "__post_init__"):
            _self.__post_init__(*init_vars)

    return __init__


def _inherited_slots(cls):
    names = []
    for base in cls.__bases__:
        own = base.__dict__.get("__slots__", ())
        names += [*([own] if isinstance(own, str) else own), *_inherited_slots(base)]
    return names


def dataclass(
    cls=None, *, init=True, repr=True, eq=True, order=False, unsafe_hash=False, frozen=False, match_args=True,
    kw_only=False, slots=False
):  # fmt: skip
    if cls is None:
        return lambda target: dataclass(
            target, init=init, repr=repr, eq=eq, order=order, unsafe_hash=unsafe_hash, frozen=frozen, kw_only=kw_only,
            slots=slots
        )  # fmt: skip
    if order and not eq:
        raise ValueError("eq must be true if order is true")
    namespace, all_fields = cls.__dict__, _collect_fields(cls, kw_only)
    if any([getattr(base, "_is_frozen", frozen) != frozen for base in cls.__bases__]):
        raise TypeError("a dataclass must be frozen exactly if its base is")
    generated = {"__setattr__": frozen, "__delattr__": frozen, "__hash__": unsafe_hash, "__slots__": slots}
    for name, is_generated in generated.items():
        if is_generated and name in namespace:
            raise TypeError(f"Cannot overwrite attribute {name} in class {cls.__name__}")
    fields = [spec for spec in all_fields.values() if not spec.is_init_var]
    __init__ = _create_init(cls, all_fields, frozen) if init else None
    compared = [spec.name for spec in fields if spec.compare]

    def as_text(self):
        parts = [f"{spec.name}={getattr(self, spec.name)!r}" for spec in fields if spec.repr]
        return type(self).__dict__.get("__qualname__", type(self).__name__) + "(" + ", ".join(parts) + ")"

    def reject_change(self, name, *value):
        if type(self) is cls or name in all_fields:
            raise FrozenInstanceError(f"cannot assign to field '{name}'")
        object.__setattr__(self, name, *value) if value else object.__delattr__(self, name)

    def comparison_key(self):
        return tuple([getattr(self, name) for name in compared])

    def equals(self, other):
        return comparison_key(self) == comparison_key(other) if type(self) is type(other) else NotImplemented

    def add_ordering(name, compare):
        def method(self, other):
            return compare(comparison_key(self), comparison_key(other)) if type(self) is type(other) else NotImplemented

        if name in namespace:
            raise TypeError(f"Cannot overwrite attribute {name} in class {cls.__name__}")
        setattr(cls, name, method)

    cls._all_fields, cls._is_frozen = all_fields, frozen
    cls.__dataclass_fields__ = {spec.name: spec for spec in fields}
    if init and "__init__" not in namespace:
        cls.__init__ = __init__
    if repr and "__repr__" not in namespace:
        cls.__repr__ = as_text
    if eq and "__eq__" not in namespace:
        cls.__eq__ = equals
    hashed = [spec.name for spec in fields if (spec.compare if spec.hash is None else spec.hash)]
    if unsafe_hash or (eq and frozen and "__hash__" not in namespace):
        cls.__hash__ = lambda self: hash(tuple([getattr(self, name) for name in hashed]))
    elif eq and "__hash__" not in namespace:
        cls.__hash__ = None
    if slots:
        cls.__slots__ = tuple([spec.name for spec in fields if spec.name not in _inherited_slots(cls)])
    if frozen:
        cls.__setattr__ = cls.__delattr__ = reject_change
    if order:
        add_ordering("__lt__", lambda left, right: left < right)
        add_ordering("__le__", lambda left, right: left <= right)
        add_ordering("__gt__", lambda left, right: left > right)
        add_ordering("__ge__", lambda left, right: left >= right)
    return cls


def is_dataclass(obj):
    return hasattr(obj if isinstance(obj, type) else type(obj), "__dataclass_fields__")


def fields(class_or_instance):
    if not is_dataclass(class_or_instance):
        raise TypeError("must be called with a dataclass type or instance")
    return tuple(class_or_instance.__dataclass_fields__.values())


def _convert(value, factory):
    """Copy a value recursively, replacing each dataclass with ``factory`` of its (name, value) pairs."""
    if is_dataclass(value) and not isinstance(value, type):
        return factory([(spec.name, _convert(getattr(value, spec.name), factory)) for spec in fields(value)])
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*[_convert(item, factory) for item in value])
    if isinstance(value, (list, tuple)):
        return type(value)([_convert(item, factory) for item in value])
    if isinstance(value, dict):
        pairs = {_convert(key, factory): _convert(item, factory) for key, item in value.items()}
        return type(value)(value.default_factory, pairs) if hasattr(value, "default_factory") else type(value)(pairs)
    return copy.deepcopy(value)


def _check_instance(obj):
    if isinstance(obj, type) or not is_dataclass(obj):
        raise TypeError("must be called with an instance of a dataclass")
    return obj


def asdict(obj, *, dict_factory=dict):
    if isinstance(obj, type):
        raise TypeError("asdict() should be called on dataclass instances")
    return _convert(_check_instance(obj), dict_factory)


def astuple(obj, *, tuple_factory=tuple):
    return _convert(_check_instance(obj), lambda pairs: tuple_factory([value for _, value in pairs]))


def replace(_obj, **changes):
    values = {spec.name: getattr(_obj, spec.name) for spec in fields(_check_instance(_obj)) if spec.init}
    for name, spec in _obj._all_fields.items():
        if name in changes and not spec.init:
            raise ValueError(f"field {name} is declared with init=False, it cannot be specified with replace()")
        if name not in changes and spec.is_init_var and spec.default is MISSING:
            raise ValueError(f"InitVar {name!r} must be specified with replace()")
    return type(_obj)(**{**values, **changes})
