"""A subset of Python's ``collections`` for rule scripts: namedtuple, OrderedDict, defaultdict, Counter and deque."""

from _additions import METHODS
from _expressions import integer as _integer
from ucollections import namedtuple as _namedtuple

_MISSING = object()
_KEYWORDS = (
    " False None True and as assert async await break class continue def del elif else except finally for from global"
    " if import in is lambda nonlocal not or pass raise return try while with yield "
)


def namedtuple(typename, field_names, *, defaults=None):
    names = field_names.replace(",", " ").split() if isinstance(field_names, str) else field_names
    names, typename = tuple(map(str, names)), str(typename)
    for index, name in enumerate((typename, *names)):
        if not name.isidentifier() or f" {name} " in _KEYWORDS or (index and (name[0] == "_" or names.count(name) > 1)):
            raise ValueError(f"{name!r} cannot be a name in a named tuple")
    cls, defaults = _namedtuple(typename, names), () if defaults is None else tuple(defaults)
    if len(defaults) > len(names):
        raise TypeError("Got more default values than field names")
    field_defaults = dict(zip(names[len(names) - len(defaults) :], defaults))

    def replace(_self, **changes):
        if changes.keys() - names:
            raise ValueError(f"Got unexpected field names: {sorted(changes.keys() - names)!r}")
        return type(_self)(*[changes.get(name, value) for name, value in zip(names, _self)])

    def make(cls, iterable):
        items = tuple(iterable)
        if len(items) != len(names):
            raise TypeError(f"Expected {len(names)} arguments, got {len(items)}")
        return cls(*items)

    METHODS[cls] = {
        "_asdict": lambda self: dict(zip(names, self)),
        "_field_defaults": (lambda _: field_defaults,),
        "_fields": (lambda _: names,),
        "_make": classmethod(make),
        "_replace": replace,
        "count": lambda self, item: list(self).count(item),
        "index": lambda self, *args: list(self).index(*args),
    }
    return cls


def _join(result, first, second):
    """Implement ``|`` for a subclass of dict. ``result`` is an instance that takes the entries of both operands."""
    if not isinstance(first, dict) or not isinstance(second, dict):
        return NotImplemented
    result.clear()
    result.update(first)
    result.update(second)
    return result


class OrderedDict(dict):
    def __eq__(self, other):
        same = dict(self) == other
        return same and (not isinstance(other, OrderedDict) or list(self) == list(other))

    def __ne__(self, other):
        return not self == other

    def __or__(self, other):
        return _join(self.copy(), self, other)

    def __ror__(self, other):
        return _join(self.copy(), other, self)

    def __repr__(self):
        return f"{type(self).__name__}({repr(dict(self)) if self else ''})"

    @classmethod
    def fromkeys(cls, iterable, value=None):
        return METHODS[None]["fromkeys"](cls, iterable, value)

    def pop(self, key, default=_MISSING):
        return default if key not in self and default is not _MISSING else super().pop(key)

    def setdefault(self, key, default=None):
        return super().setdefault(key, default)

    def copy(self):
        return type(self)(self)

    def __copy__(self):
        return self.copy()

    def popitem(self, last=True):
        for key in reversed(self) if last else self:
            return key, self.pop(key)
        raise KeyError("dictionary is empty")

    def move_to_end(self, key, last=True):
        if key in self and key == next(reversed(self) if last else iter(self)):
            return
        others = [] if last else [(name, value) for name, value in self.items() if name != key]
        for name, value in [(key, self.pop(key)), *others]:
            self.pop(name, None)
            self[name] = value


class defaultdict(dict):
    def __init__(_self, _factory=None, *args, **kwargs):  # the keywords are keys, and can be any usual name
        if _factory is not None and not callable(_factory):
            raise TypeError("first argument must be callable or None")
        super().__init__()
        super().update(*args, **kwargs)
        _self.default_factory = _factory

    def __missing__(self, key):
        if self.default_factory is None:
            raise KeyError(key)
        self[key] = value = self.default_factory()
        return value

    def __repr__(self):
        return f"defaultdict({self.default_factory!r}, {dict(self)!r})"

    def __or__(self, other):
        return _join(self.copy(), self, other)

    def __ror__(self, other):
        return _join(self.copy(), other, self)

    def copy(self):
        return type(self)(self.default_factory, self)

    def __copy__(self):
        return self.copy()


def _add(left, right):
    return left + right


def _subtract(left, right):
    return left - right


def _combination(combine):
    """Return an operator that combines the counts of two counters, and keeps only the positive results."""

    def method(self, other):
        if not isinstance(other, Counter):
            return dict(self) | other if combine is max and isinstance(other, dict) else NotImplemented
        return _positive({key: combine(self[key], other[key]) for key in [*self, *other]})

    return method


def _in_place(combine):
    def method(self, other):
        for key, count in [(key, other[key]) for key in self] if combine is min else other.items():
            count = combine(self[key], count)
            if key in self or count > 0:
                self[key] = count
        for key in [key for key, count in self.items() if not count > 0]:
            del self[key]
        return self

    return method


def _inclusion(test):
    def method(self, other):
        if not isinstance(other, Counter):
            return NotImplemented
        return test([(self[key], other[key]) for key in [*self, *other]])

    return method


def _is_within(pairs):
    return all([left <= right for left, right in pairs])


def _contains(pairs):
    return all([left >= right for left, right in pairs])


class Counter(dict):
    def __init__(_self, _items=None, **kwargs):
        super().__init__()
        _self.update(_items, **kwargs)

    def __missing__(self, key):
        return 0

    def __delitem__(self, key):
        if key in self:
            self.pop(key)

    def __repr__(self):
        try:
            counts = dict(self.most_common())
        except TypeError:  # the counts have no order
            counts = dict(self)
        return f"{type(self).__name__}({repr(counts) if self else ''})"

    def __eq__(self, other):
        if not isinstance(other, Counter):
            return dict(self) == other
        return all([self[key] == other[key] for key in [*self, *other]])

    def __ne__(self, other):
        return not self == other

    @classmethod
    def fromkeys(cls, iterable, v=None):
        raise NotImplementedError("Counter.fromkeys() is undefined.  Use Counter(iterable) instead.")

    def copy(self):
        return type(self)(self)

    def __copy__(self):
        return self.copy()

    def update(_self, _items=None, **kwargs):
        for counts in (_items, kwargs):
            if isinstance(counts, dict) and not _self:
                super().update(counts)
            else:
                for key, count in _count_pairs(counts):
                    _self[key] = count + _self.get(key, 0)

    def subtract(_self, _items=None, **kwargs):
        for counts in (_items, kwargs):
            for key, count in _count_pairs(counts):
                _self[key] = _self.get(key, 0) - count

    def elements(self):
        return (key for key, count in self.items() for _ in range(count))

    def most_common(self, n=None):
        return sorted(self.items(), key=lambda item: item[1], reverse=True)[: n if n is None else max(_integer(n), 0)]

    def total(self):
        return sum(self.values())

    __add__, __iadd__ = _combination(_add), _in_place(_add)
    __sub__, __isub__ = _combination(_subtract), _in_place(_subtract)
    __or__, __ior__ = _combination(max), _in_place(max)
    __and__, __iand__ = _combination(min), _in_place(min)
    __le__, __lt__ = _inclusion(_is_within), _inclusion(lambda pairs: _is_within(pairs) and not _contains(pairs))
    __ge__, __gt__ = _inclusion(_contains), _inclusion(lambda pairs: _contains(pairs) and not _is_within(pairs))

    def __pos__(self):
        return _positive(self)

    def __neg__(self):
        return _positive({key: -count for key, count in self.items()})


def _count_pairs(items):
    """Return ``(key, count)`` pairs for a dict, an iterable or None."""
    return items.items() if isinstance(items, dict) else () if items is None else [(item, 1) for item in items]


def _positive(counts):
    return Counter({key: count for key, count in counts.items() if count > 0})


def _comparison(compare):
    return lambda self, other: compare(self._items, other._items) if isinstance(other, deque) else NotImplemented


class deque:
    """A deque backed by a list, so operations at the left end take linear time.

    The iterators share the object in ``_version``, and every change of the positions removes it.
    """
    def __init__(self, iterable=(), maxlen=None):
        if maxlen is not None and (maxlen := _integer(maxlen)) < 0:
            raise ValueError("maxlen must be non-negative")
        self._maxlen, self._items, self._version = maxlen, [], None
        self.extend(iterable)

    @property
    def maxlen(self):
        return self._maxlen

    def append(self, item):
        self._version = None
        self._items.append(item)
        if self._maxlen is not None and len(self._items) > self._maxlen:
            self._items.pop(0)

    def appendleft(self, item):
        self._version = None
        self._items.insert(0, item)
        if self._maxlen is not None and len(self._items) > self._maxlen:
            self._items.pop()

    def extend(self, items):
        if (items := list(items)) and self._maxlen != 0:
            self._version = None
            self._items.extend(items)
            if self._maxlen is not None:
                del self._items[: -self._maxlen]

    def extendleft(self, items):
        for item in list(items):
            deque.appendleft(self, item)

    def pop(self):
        item, self._version = self._items.pop(), None
        return item

    def popleft(self):
        item, self._version = self._items.pop(0), None
        return item

    def rotate(self, steps=1):
        n, size = _integer(steps), len(self._items)
        if size > 1:
            self._items, self._version = self._items[size - n % size :] + self._items[: size - n % size], None

    def insert(self, place, item):
        place = _integer(place)
        if len(self._items) == self._maxlen:
            raise IndexError("deque already at its maximum size")
        self._items.insert(place, item)
        self._version = None

    def clear(self):
        if self._items:
            self._items, self._version = [], None

    def copy(self):
        return type(self)(self._items) if self._maxlen is None else type(self)(self._items, self._maxlen)

    def __copy__(self):
        return self.copy()

    def count(self, item):
        return self._search(list.count, RuntimeError, item)

    def index(self, item, *bounds):
        return self._search(list.index, RuntimeError, item, *bounds)

    def remove(self, item):
        del self._items[self._search(list.index, IndexError, item)]
        self._version = None

    def _search(self, method, error, *args):
        """Call a method of the list, and raise ``error`` if a comparison has changed the deque."""
        version = self._version = self._version or object()
        try:
            return method(self._items, *args)
        finally:
            if self._version is not version:
                raise error("deque mutated during iteration")

    def reverse(self):
        self._items.reverse()

    def __len__(self):
        return len(self._items)

    def __iter__(self):
        self._version = self._version or object()
        return self._iterate(self._items, len(self._items), self._version, True)

    def __reversed__(self):
        self._version = self._version or object()
        return self._iterate(reversed(self._items), len(self._items), self._version, False)

    def _iterate(self, items, left, version, checks_at_end):
        if self._version is version:
            for item in items:
                yield item
                left -= 1
                if self._version is not version:
                    break
        if self._version is not version and (left or checks_at_end):
            raise RuntimeError("deque mutated during iteration")

    def __contains__(self, item):
        return self._search(list.__contains__, RuntimeError, item)

    def __getitem__(self, index):
        return self._items[_check_index(index)]

    def __setitem__(self, index, item):
        self._items[_check_index(index)] = item

    def __delitem__(self, index):
        del self._items[_check_index(index)]
        self._version = None

    def __add__(self, other):
        return self.copy().__iadd__(other) if isinstance(other, deque) else NotImplemented

    def __iadd__(self, items):
        self.extend(items)
        return self

    def __mul__(self, times):
        return self.copy().__imul__(times)

    __rmul__ = __mul__

    def __imul__(self, times):
        if _integer(times) < 1:
            self.clear()
        if self._maxlen is not None and self._items:
            times = min(times, -(-self._maxlen // len(self._items)))
        return self.__iadd__(self._items * (times - 1))

    __eq__ = _comparison(lambda left, right: left == right)
    __lt__ = _comparison(lambda left, right: left < right)
    __le__ = _comparison(lambda left, right: left <= right)
    __gt__ = _comparison(lambda left, right: left > right)
    __ge__ = _comparison(lambda left, right: left >= right)

    def __repr__(self):
        return f"deque({self._items!r})" if self._maxlen is None else f"deque({self._items!r}, maxlen={self._maxlen})"


def _check_index(index):
    """Return an index unchanged. Raises TypeError for a slice, which a deque does not support."""
    if not isinstance(index, int):
        raise TypeError("sequence index must be integer, not 'slice'")
    return index
