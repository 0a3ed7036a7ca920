"""A subset of Python's ``collections`` for rule scripts: namedtuple, OrderedDict, defaultdict, Counter and deque."""

from _additions import METHODS
from ucollections import namedtuple as _namedtuple


def namedtuple(typename, field_names, *, defaults=()):
    names = tuple(field_names.replace(",", " ").split() if isinstance(field_names, str) else field_names)
    cls, defaults = _namedtuple(typename, names), tuple(defaults or ())
    field_defaults = dict(zip(names[len(names) - len(defaults) :], defaults))
    METHODS[cls] = {
        "_asdict": lambda self: dict(zip(names, self)),
        "_field_defaults": (lambda _: field_defaults,),
        "_fields": (lambda _: names,),
        "_make": lambda items: cls(*items),
        "_replace": lambda self, **changes: cls(**{**dict(zip(names, self)), **changes}),
    }
    return cls


class OrderedDict(dict):
    def __eq__(self, other):
        same = dict(self) == other
        return same and (not isinstance(other, OrderedDict) or list(self) == list(other))

    def __repr__(self):
        return f"OrderedDict({dict(self)!r})" if self else "OrderedDict()"

    __str__ = __repr__

    def copy(self):
        return type(self)(self)

    def __copy__(self):
        return self.copy()

    def popitem(self, last=True):
        key = next(reversed(self) if last else iter(self))
        return key, self.pop(key)

    def move_to_end(self, key, last=True):
        others = [] if last else [(name, value) for name, value in self.items() if name != key]
        for name, value in [(key, self.pop(key)), *others]:
            self.pop(name, None)
            self[name] = value


class defaultdict(dict):
    def __init__(self, default_factory=None, *args, **kwargs):
        super().__init__()
        self.update(*args, **kwargs)
        self.default_factory = default_factory

    def __missing__(self, key):
        if self.default_factory is None:
            raise KeyError(key)
        self[key] = value = self.default_factory()
        return value

    def __repr__(self):
        return f"defaultdict({self.default_factory!r}, {dict(self)!r})"

    __str__ = __repr__

    def copy(self):
        return type(self)(self.default_factory, self)

    def __copy__(self):
        return self.copy()


class Counter(dict):
    def __init__(self, items=(), **kwargs):
        super().__init__()
        self.update(items, **kwargs)

    def __missing__(self, key):
        return 0

    def __delitem__(self, key):
        self.pop(key, None)

    def __repr__(self):
        return f"Counter({dict(self.most_common())!r})" if self else "Counter()"

    __str__ = __repr__

    def __eq__(self, other):
        if not isinstance(other, Counter):
            return dict(self) == other
        return all([self[key] == other[key] for key in [*self, *other]])

    def copy(self):
        return Counter(self)

    def __copy__(self):
        return self.copy()

    def update(self, items=(), **kwargs):
        for key, count in _count_pairs(items, kwargs):
            self[key] = self.get(key, 0) + count

    def subtract(self, items=(), **kwargs):
        for key, count in _count_pairs(items, kwargs):
            self[key] = self.get(key, 0) - count

    def elements(self):
        for key, count in self.items():
            for _ in range(count):
                yield key

    def most_common(self, n=None):
        return sorted(self.items(), key=lambda item: item[1], reverse=True)[: n if n is None else max(n, 0)]

    def total(self):
        return sum(self.values())

    def _combine(self, other, operation):
        """Combine the counts of two counters with a function, and keep only the positive results."""
        return _positive({key: operation(self[key], other[key]) for key in [*self, *other]})

    def __add__(self, other):
        return self._combine(other, lambda left, right: left + right)

    def __sub__(self, other):
        return self._combine(other, lambda left, right: left - right)

    def __or__(self, other):
        return self._combine(other, max)

    def __and__(self, other):
        return self._combine(other, min)

    def __pos__(self):
        return _positive(self)

    def __neg__(self):
        return _positive({key: -count for key, count in self.items()})


def _count_pairs(items, kwargs):
    """Return ``(key, count)`` pairs for the arguments of ``Counter.update``: a dict or an iterable, and keywords."""
    return [*(items.items() if isinstance(items, dict) else [(item, 1) for item in items]), *kwargs.items()]


def _positive(counts):
    return Counter({key: count for key, count in counts.items() if count > 0})


class deque:
    """A deque backed by a list, so operations at the left end take linear time."""
    def __init__(self, iterable=(), maxlen=None):
        if maxlen is not None and maxlen < 0:
            raise ValueError("maxlen must be non-negative")
        self.maxlen = maxlen
        self._items = []
        self.extend(iterable)

    def append(self, item):
        self._items.append(item)
        if self.maxlen is not None and len(self._items) > self.maxlen:
            self._items.pop(0)

    def appendleft(self, item):
        self._items.insert(0, item)
        if self.maxlen is not None and len(self._items) > self.maxlen:
            self._items.pop()

    def extend(self, items):
        self._items.extend(list(items))
        if self.maxlen is not None:
            del self._items[: max(len(self._items) - self.maxlen, 0)]

    def extendleft(self, items):
        for item in list(items):
            self.appendleft(item)

    def pop(self):
        return self._items.pop()

    def popleft(self):
        return self._items.pop(0)

    def rotate(self, n=1):
        if self._items:
            n %= len(self._items)
            self._items = self._items[len(self._items) - n :] + self._items[: len(self._items) - n]

    def insert(self, place, item):
        if len(self._items) == self.maxlen:
            raise IndexError("deque already at its maximum size")
        self._items.insert(place, item)

    def clear(self):
        self._items.clear()

    def copy(self):
        return type(self)(self._items, self.maxlen)

    def count(self, item):
        return self._items.count(item)

    def index(self, item, *bounds):
        return self._items.index(item, *bounds)

    def remove(self, item):
        self._items.remove(item)

    def reverse(self):
        self._items.reverse()

    def __len__(self):
        return len(self._items)

    def __iter__(self):
        return iter(self._items)

    def __reversed__(self):
        return reversed(self._items)

    def __contains__(self, item):
        return item in self._items

    def __getitem__(self, index):
        return self._items[_check_index(index)]

    def __setitem__(self, index, item):
        self._items[_check_index(index)] = item

    def __delitem__(self, index):
        del self._items[_check_index(index)]

    def __add__(self, other):
        return type(self)(self._items + other._items, self.maxlen)

    def __iadd__(self, items):
        self.extend(items)
        return self

    def __mul__(self, times):
        return type(self)(self._items * times, self.maxlen)

    def __eq__(self, other):
        return isinstance(other, deque) and self._items == other._items

    def __lt__(self, other):
        return self._items < other._items

    def __repr__(self):
        return f"deque({self._items!r})" if self.maxlen is None else f"deque({self._items!r}, maxlen={self.maxlen})"


def _check_index(index):
    """Return an index unchanged. Raises TypeError for a slice, which a deque does not support."""
    if not isinstance(index, int):
        raise TypeError("sequence index must be integer, not 'slice'")
    return index
