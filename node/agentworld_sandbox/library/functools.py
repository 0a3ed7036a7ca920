"""A subset of Python's ``functools`` for rule scripts."""

_MISSING = object()


def reduce(function, items, initial=_MISSING):
    items = iter(items)
    value = next(items, _MISSING) if initial is _MISSING else initial
    if value is _MISSING:
        raise TypeError("reduce() of empty iterable with no initial value")
    for item in items:
        value = function(value, item)
    return value


class partial:
    def __init__(self, func, *args, **keywords):
        self.func, self.args, self.keywords = func, args, keywords

    def __call__(self, *args, **kwargs):
        return self.func(*self.args, *args, **{**self.keywords, **kwargs})


def wraps(_):
    """Return a decorator that does nothing, because MicroPython cannot set the attributes of a function."""
    return lambda function: function


def lru_cache(maxsize=128, typed=False):
    """Memoize a function like ``functools.lru_cache``, but ignore ``maxsize`` and ``typed``.

    No size limit is needed: the interpreter's memory is reset after each action or event, which discards the entries
    that the rules have added.
    """
    return cache(maxsize) if callable(maxsize) else cache


def cache(function):
    results = {}

    def call(*args, **kwargs):
        key = (args, tuple(kwargs.items())) if kwargs else args
        if key not in results:
            results[key] = function(*args, **kwargs)
        return results[key]

    return call


class cached_property:
    def __init__(self, function):
        self._function = function
        self._name = function.__name__

    def __get__(self, instance, _):
        if instance is None:
            return self
        value = self._function(instance)
        setattr(instance, self._name, value)
        return value


def total_ordering(cls):
    namespace = cls.__dict__
    if "__lt__" in namespace:
        less = cls.__lt__
    elif "__gt__" in namespace:
        less = lambda self, other: not self > other and self != other
    elif "__le__" in namespace:
        less = lambda self, other: self <= other and self != other
    else:
        less = lambda self, other: not self >= other
    for name, compare in (
        ("__lt__", less),
        ("__gt__", lambda self, other: not less(self, other) and self != other),
        ("__le__", lambda self, other: less(self, other) or self == other),
        ("__ge__", lambda self, other: not less(self, other)),
    ):
        if name not in namespace:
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
