"""Python's ``itertools`` for rule scripts.

A function checks its arguments and takes their iterators when it is called, as in CPython. A generator would do that
only at its first item.
"""

from _expressions import integer as _integer

_MISSING = object()


class chain:
    def __new__(cls, *iterables):
        return cls.from_iterable(iterables)

    @staticmethod
    def from_iterable(iterables):
        return (item for items in iterables for item in items)


class count:
    def __init__(self, start=0, step=1):
        if not isinstance(start, (int, float, complex)) or not isinstance(step, (int, float, complex)):
            raise TypeError("a number is required")
        self._next, self._step = +start if isinstance(step, int) and step == 1 else start, step

    def __iter__(self):
        return self

    def __next__(self):
        number = self._next
        self._next = number + self._step
        return number

    def __repr__(self):
        is_default = isinstance(self._step, int) and self._step == 1
        return f"count({self._next!r})" if is_default else f"count({self._next!r}, {self._step!r})"


class repeat:
    def __init__(self, object, times=_MISSING):
        self._item, self._left = object, None if times is _MISSING else max(_integer(times), 0)

    def __iter__(self):
        return self

    def __next__(self):
        if self._left == 0:
            raise StopIteration
        self._left = self._left and self._left - 1
        return self._item

    def __repr__(self):
        return f"repeat({self._item!r})" if self._left is None else f"repeat({self._item!r}, {self._left})"


def cycle(items):
    return _cycle(iter(items))


def _cycle(items):
    seen = []
    for item in items:
        seen.append(item)
        yield item
    while seen:
        yield from seen


def islice(items, *bounds):
    if not 1 <= len(bounds) <= 3:
        raise TypeError("islice() takes one to three bounds")
    start, stop, step = (0, bounds[0], 1) if len(bounds) == 1 else (bounds + (None,))[:3]
    if not all([bound is None or isinstance(bound, int) for bound in bounds]):
        raise ValueError("the bounds of islice() must be None or integers")
    if step == 0 or any([bound and bound < 0 for bound in bounds]):
        raise ValueError("islice() takes no negative numbers")
    return _islice(iter(items), start or 0, stop if stop is None else max(stop, start or 0), step or 1)


def _islice(items, start, stop, step):
    index = 0
    while stop is None or index < stop:
        for item in items:
            break
        else:
            return
        if index >= start and (index - start) % step == 0:
            yield item
        index += 1


def takewhile(wanted, items):
    return _takewhile(wanted, iter(items))


def _takewhile(wanted, items):
    for item in items:
        if not wanted(item):
            return
        yield item


def dropwhile(unwanted, items):
    return _dropwhile(unwanted, iter(items))


def _dropwhile(unwanted, items):
    for item in items:
        if not unwanted(item):
            yield item
            for item in items:
                yield item


def filterfalse(unwanted, items):
    return (item for item in items if not (item if unwanted is None else unwanted(item)))


def compress(data, selectors):
    return (item for item, wanted in zip(data, selectors) if wanted)


def starmap(function, items):
    return (function(*given) for given in items)


def accumulate(iterable, func=None, *, initial=None):
    return _accumulate(iter(iterable), func, initial)


def _accumulate(items, func, initial):
    total, is_first = initial, initial is None
    if not is_first:
        yield total
    for item in items:
        if is_first:
            total = item
        elif func is None:
            total = total + item
        else:
            total = func(total, item)
        is_first = False
        yield total


def pairwise(items):
    return _pairwise(iter(items))


def _pairwise(items):
    for before in items:
        for item in items:
            yield before, item
            before = item


def batched(items, n, *, strict=False):
    if _integer(n) < 1:
        raise ValueError("n must be at least one")
    return _batched(iter(items), n, strict)


def _batched(items, n, strict):
    while batch := tuple(islice(items, n)):
        if strict and len(batch) < n:
            raise ValueError("batched(): incomplete batch")
        yield batch


def tee(items, n=2):
    if not _check_size(n):
        return ()
    items, buffer = iter(items), []

    def reader():
        index = 0
        while True:
            if index == len(buffer):
                for item in items:
                    buffer.append(item)
                    break
                else:
                    return
            yield buffer[index]
            index += 1

    return tuple([reader() for _ in range(n)])


def zip_longest(*iterables, fillvalue=None):
    return _zip_longest([iter(items) for items in iterables], fillvalue)


def _zip_longest(iterators, fillvalue):
    while True:
        row = [items if items is _MISSING else next(items, _MISSING) for items in iterators]
        iterators = [item if item is _MISSING else items for item, items in zip(row, iterators)]
        if all([item is _MISSING for item in row]):
            return
        yield tuple([fillvalue if item is _MISSING else item for item in row])


def groupby(iterable, key=None):
    return _groupby(((item if key is None else key(item), item) for item in iterable))


def _groupby(pairs):
    """Yield the groups of ``(key, item)`` pairs. All groups share the pairs, so a group ends when the next begins."""
    waiting, current = None, None

    def has_pair():
        nonlocal waiting
        waiting = waiting or next(pairs, None)
        return waiting

    def read(group):
        nonlocal waiting
        while current is group and has_pair() and waiting[0] in group:
            item, waiting = waiting[1], None
            yield item

    group = []
    while has_pair():
        if waiting[0] in group:
            waiting = None
        else:
            current = group = [waiting[0]]
            yield group[0], read(group)
            current = None


def product(*iterables, repeat=1):
    return _product([tuple(items) for items in iterables] * repeat if _check_size(repeat) else [])


def _product(pools):
    if not pools:
        yield ()
        return
    for head in _product(pools[:-1]):
        for item in pools[-1]:
            yield head + (item,)


def _check_size(size):
    if _integer(size) < 0:
        raise ValueError("the size must be non-negative")
    return size


def _choices(items, size, remaining):
    """Yield the tuples of ``size`` items for the combinatoric functions, such as ``permutations``.

    ``remaining(items, index)`` returns the items that may follow once ``items[index]`` has been chosen.
    """
    if size == 0:
        yield ()
        return
    for index, item in enumerate(items):
        for tail in _choices(remaining(items, index), size - 1, remaining):
            yield (item,) + tail


def permutations(iterable, r=None):
    items = tuple(iterable)
    r = len(items) if r is None else _check_size(r)
    return _choices(items, r, lambda pool, index: pool[:index] + pool[index + 1 :])


def combinations(iterable, r):
    return _choices(tuple(iterable), _check_size(r), lambda pool, index: pool[index + 1 :])


def combinations_with_replacement(iterable, r):
    return _choices(tuple(iterable), _check_size(r), lambda pool, index: pool[index:])
