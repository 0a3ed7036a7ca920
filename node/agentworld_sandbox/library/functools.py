"""A subset of Python's ``functools`` for rule scripts."""

_NOTHING = object()


def reduce(function, items, initial=_NOTHING):
    items = iter(items)
    value = next(items, _NOTHING) if initial is _NOTHING else initial
    if value is _NOTHING:
        raise TypeError("reduce() of empty iterable with no initial value")
    for item in items:
        value = function(value, item)
    return value


class partial:
    def __init__(self, func, *args, **keywords):
        self.func, self.args, self.keywords = func, args, keywords

    def __call__(self, *more, **others):
        return self.func(*self.args, *more, **{**self.keywords, **others})


def wraps(_):
    """Return a decorator that does nothing, because MicroPython cannot set the attributes of a function."""
    return lambda function: function


def lru_cache(maxsize=128, typed=False):
    """Cache without a size limit. Entries that a call of the module adds are discarded after that call anyway."""
    return cache(maxsize) if callable(maxsize) else cache


def cache(function):
    known = {}

    def call(*given, **named):
        key = (given, tuple(named.items())) if named else given
        if key not in known:
            known[key] = function(*given, **named)
        return known[key]

    return call


class cached_property:
    def __init__(self, function):
        self._function = function
        self._name = function.__name__

    def __get__(self, one, _):
        if one is None:
            return self
        value = self._function(one)
        setattr(one, self._name, value)
        return value


def total_ordering(cls):
    own = cls.__dict__
    if "__lt__" in own:
        less = cls.__lt__
    elif "__gt__" in own:
        less = lambda self, other: not self > other and self != other
    elif "__le__" in own:
        less = lambda self, other: self <= other and self != other
    else:
        less = lambda self, other: not self >= other
    for name, compare in (
        ("__lt__", less),
        ("__gt__", lambda self, other: not less(self, other) and self != other),
        ("__le__", lambda self, other: less(self, other) or self == other),
        ("__ge__", lambda self, other: not less(self, other)),
    ):
        if name not in own:
            setattr(cls, name, compare)
    return cls


def cmp_to_key(compare):
    class Key:
        def __init__(self, value):
            self.value = value

        def __lt__(self, other):
            return compare(self.value, other.value) < 0

        def __eq__(self, other):
            return compare(self.value, other.value) == 0

    return Key
