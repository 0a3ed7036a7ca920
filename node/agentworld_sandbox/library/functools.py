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


def _check_callable(function):
    if not callable(function):
        raise TypeError("the first argument must be callable")
    return function


class partial:
    def __init__(_self, _function, *args, **keywords):  # the keywords can be any usual name
        if type(_check_callable(_function)) is partial:
            _function, args, keywords = _function.func, _function.args + args, _function.keywords | keywords
        _self._call = _function, args, keywords

    func, args = property(lambda self: self._call[0]), property(lambda self: self._call[1])
    keywords = property(lambda self: self._call[2])

    def __call__(_self, *args, **kwargs):
        function, first_args, keywords = _self._call
        return function(*(first_args + args), **(keywords | kwargs))

    def __repr__(self):
        named = [f"{name}={value!r}" for name, value in self.keywords.items()]
        return f"functools.partial({', '.join([repr(self.func), *map(repr, self.args), *named])})"


def wraps(wrapped, assigned=(), updated=()):
    """Return a decorator that does nothing, because MicroPython cannot set the attributes of a function."""
    return lambda function: function


def lru_cache(maxsize=128, typed=False):
    """Memoize a function like ``functools.lru_cache``, but ignore ``maxsize`` and ``typed``.

    No size limit is needed: the interpreter's memory is reset after each action or event, which discards the entries
    that the rules have added.
    """
    if callable(maxsize) and isinstance(typed, bool):
        return cache(maxsize)
    if maxsize is not None and not isinstance(maxsize, int):
        raise TypeError("Expected first argument to be an integer, a callable, or None")
    return cache


def cache(function):
    function, results = _check_callable(function), {}

    def call(*args, **kwargs):
        key = (args, tuple(kwargs.items())) if kwargs else args
        if key not in results:
            results[key] = function(*args, **kwargs)
        return results[key]

    return call


class cached_property:
    def __init__(self, func):
        self.func = func

    def __get__(self, instance, _):
        if instance is None:
            return self
        value = instance.__dict__[self.func.__name__] = self.func(instance)
        return value


def total_ordering(cls):
    names = ("__lt__", "__le__", "__gt__", "__ge__")
    given = [name for name in names if hasattr(cls, name)]
    if not given:
        raise ValueError("must define at least one ordering operation: < > <= >=")

    def derive(name):
        is_opposite, includes_equal = name[2] != given[0][2], name[3] == "e"

        def compare(self, other):
            result = getattr(type(self), given[0])(self, other)
            if result is NotImplemented:
                return result
            result = not result if is_opposite else result
            if is_opposite and name[3] != given[0][3]:  # as >= is to <
                return result
            return (result or self == other) if includes_equal else (result and self != other)

        return compare

    for name in names:
        if name not in given:
            setattr(cls, name, derive(name))
    return cls


def cmp_to_key(mycmp):
    def comparison(test):
        return lambda self, other: test(mycmp(self.obj, other.obj))

    class Key:
        def __init__(self, obj):
            self.obj = obj

        def __lt__(self, other):
            return mycmp(self.obj, other.obj) < 0

        __le__, __eq__ = comparison(lambda order: order <= 0), comparison(lambda order: order == 0)
        __ge__, __gt__ = comparison(lambda order: order >= 0), comparison(lambda order: order > 0)

    return Key
