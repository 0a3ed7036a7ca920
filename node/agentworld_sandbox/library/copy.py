"""Python's ``copy`` for rule scripts: shallow and deep copies."""

_FIXED = (int, float, str, bytes, bool, type(None), type, type(len), type(lambda: 0), range)


def copy(value):
    if isinstance(value, _FIXED) or isinstance(value, (tuple, frozenset)):
        return value
    if type(value) in (list, dict, set, bytearray):
        return type(value)(value)
    if hasattr(value, "__copy__"):
        return value.__copy__()
    return _rebuilt(value, lambda part: part, {})


def deepcopy(value, memo=None):
    if isinstance(value, _FIXED):
        return value
    memo = {} if memo is None else memo
    if id(value) in memo:
        return memo[id(value)][0]
    if hasattr(value, "__deepcopy__"):
        new = value.__deepcopy__(memo)
    elif isinstance(value, (tuple, frozenset)):
        parts = [deepcopy(part, memo) for part in value]
        if id(value) in memo:  # copying an item has already copied this container, through a cycle
            return memo[id(value)][0]
        if all([part is new for part, new in zip(value, parts)]):
            new = value
        else:
            new = type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
    elif type(value) is bytearray:
        new = bytearray(value)
    else:
        return _rebuilt(value, lambda part: deepcopy(part, memo), memo)
    memo[id(value)] = new, value
    return new


def _rebuilt(value, copied, memo):
    """Create a new object of the same type, and fill it with ``copy_part`` of each item and attribute.

    The new object is entered into ``memo`` first, because its parts may refer back to it.
    """
    plain, kind = (list, dict, set), type(value)
    new = kind() if kind in plain else object.__new__(kind)
    memo[id(value)] = new, value
    if isinstance(value, plain):
        source, target = value, new
        if kind not in plain:  # a subclass of a container: bypass the methods that it overrides
            while kind.__bases__[0] not in plain:
                kind = kind.__bases__[0]
            source, target = super(kind, value), super(kind, new)
            target.__init__()
        if isinstance(value, dict):
            target.update([(copied(key), copied(item)) for key, item in source.items()])
        elif isinstance(value, list):
            target.extend([copied(item) for item in value])
        else:
            target.update([copied(item) for item in value])
    for name, item in getattr(value, "__dict__", {}).items():
        object.__setattr__(new, name, copied(item))
    return new
