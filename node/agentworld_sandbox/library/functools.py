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


def wraps(wrapped, assigned=("__name__",), updated=()):
    """Return a decorator that copies the name, which is the only attribute that a function can get in MicroPython."""

    def rename(wrapper):
        if "__name__" in assigned and hasattr(wrapped, "__name__"):
            wrapper.__name__ = wrapped.__name__
        return wrapper

    return rename


def lru_cache(maxsize=128, typed=False):
    if callable(maxsize) and isinstance(typed, bool):
        return _memoize(maxsize, 128, typed)
    if maxsize is not None and not isinstance(maxsize, int):
        raise TypeError("Expected first argument to be an integer, a callable, or None")
    return lambda function: _memoize(function, maxsize, typed)


def cache(function):
    return _memoize(function, None, False)


def _memoize(function, size, typed):
    function, results = _check_callable(function), {}  # the least recently used result comes first
    if size is not None and size <= 0:
        return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

    def call(*args, **kwargs):
        key = args
        if kwargs or typed:
            key = _MISSING, args, tuple(kwargs.items()), typed and tuple(map(type, args + tuple(kwargs.values())))
        elif len(args) == 1 and type(args[0]) is int:  # CPython tells a single argument 1 from 1.0
            key = args[0]
        result = results.pop(key, _MISSING) if size else results.get(key, _MISSING)
        if result is _MISSING:
            results[key] = result = function(*args, **kwargs)
            if size and len(results) > size:
                del results[next(iter(results))]
        elif size:
            results[key] = result
        return result

    return wraps(function)(call)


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
