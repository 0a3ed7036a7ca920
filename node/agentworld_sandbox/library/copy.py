"""Python's ``copy`` for rule scripts: shallow and deep copies."""

_IMMUTABLE_TYPES = (int, float, complex, str, bytes, bool, type(None), type, type(len), type(lambda: 0), range)


def copy(value):
    if isinstance(value, _IMMUTABLE_TYPES) or isinstance(value, (tuple, frozenset)):
        return value
    if type(value) in (list, dict, set, bytearray):
        return type(value)(value)
    if hasattr(value, "__copy__"):
        return value.__copy__()
    return _reconstruct(value, lambda part: part, {})


def deepcopy(value, memo=None):
    if isinstance(value, _IMMUTABLE_TYPES):
        return value
    memo = {} if memo is None else memo
    if id(value) in memo:
        return memo[id(value)]
    if hasattr(value, "__deepcopy__"):
        new = value.__deepcopy__(memo)
    elif isinstance(value, (tuple, frozenset)):
        parts = [deepcopy(part, memo) for part in value]
        if id(value) in memo:  # copying an item has already copied this container, through a cycle
            return memo[id(value)]
        if all([part is new for part, new in zip(value, parts)]):
            new = value
        else:
            new = type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
    elif type(value) is bytearray:
        new = bytearray(value)
    else:
        return _reconstruct(value, lambda part: deepcopy(part, memo), memo)
    if new is not value:
        _remember(memo, value, new)
    return new


def _remember(memo, value, new):
    """Record a copy. The memo keeps the original alive too, so that no other object gets its address."""
    memo[id(value)] = new
    memo.setdefault(id(memo), []).append(value)


def _create_empty(cls):
    """Create an instance without ``__init__``. As in CPython, a ``__new__`` of the script gets no arguments."""
    owner = cls
    while owner.__bases__ and "__new__" not in owner.__dict__:
        owner = owner.__bases__[0]
    return (cls if "__module__" in owner.__dict__ else object).__new__(cls)


def _reconstruct(value, copy_part, memo):
    """Create a new object of the same type, and fill it with ``copy_part`` of each item and attribute.

    The new object is entered into ``memo`` first, because its parts may refer back to it.
    """
    containers, cls = (list, dict, set), type(value)
    for name in () if cls in containers else ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__"):
        if hasattr(cls, name):
            raise TypeError(f"copy does not call {name} in rules; define __copy__ and __deepcopy__")
    new = cls() if cls in containers else _create_empty(cls)
    _remember(memo, value, new)
    if isinstance(value, containers):
        source, target = value, new
        if cls not in containers:  # a subclass of a container: bypass the methods that it overrides
            while cls.__bases__[0] not in containers:
                cls = cls.__bases__[0]
            source, target = super(cls, value), super(cls, new)
            target.__init__()
        if isinstance(value, dict):
            target.update([(copy_part(key), copy_part(item)) for key, item in source.items()])
        elif isinstance(value, list):
            target.extend([copy_part(item) for item in value])
        else:
            target.update([copy_part(item) for item in value])
    for name, item in getattr(value, "__dict__", {}).items():
        object.__setattr__(new, name, copy_part(item))
    return new
