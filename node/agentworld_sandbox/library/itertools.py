"""Python's ``itertools`` for rule scripts.

Unlike in CPython, ``cycle`` reads its whole input first, and ``groupby`` each whole group.
"""


class chain:
    def __new__(cls, *iterables):
        return cls.from_iterable(iterables)

    @staticmethod
    def from_iterable(iterables):
        for items in iterables:
            yield from items


def count(start=0, step=1):
    while True:
        yield start
        start += step


def cycle(items):
    items = list(items)
    while items:
        yield from items


def repeat(item, times=None):
    while times is None or times > 0:
        yield item
        times = None if times is None else times - 1


def islice(items, *bounds):
    start, stop, step = (0, bounds[0], 1) if len(bounds) == 1 else (bounds + (None,))[:3]
    start = start or 0
    step = 1 if step is None else step
    if start < 0 or step < 1 or (stop is not None and stop < 0):
        raise ValueError("islice() takes no negative numbers")
    return _islice(iter(items), start, stop, step)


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
    for item in items:
        if not wanted(item):
            return
        yield item


def dropwhile(unwanted, items):
    items = iter(items)
    for item in items:
        if not unwanted(item):
            yield item
            yield from items


def filterfalse(unwanted, items):
    for item in items:
        if not (item if unwanted is None else unwanted(item)):
            yield item


def compress(data, selectors):
    return (item for item, wanted in zip(data, selectors) if wanted)


def starmap(function, items):
    return (function(*given) for given in items)


def accumulate(items, func=None, *, initial=None):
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
    items = iter(items)
    for before in items:
        for item in items:
            yield before, item
            before = item


def batched(items, n, *, strict=False):
    if n < 1:
        raise ValueError("n must be at least one")
    items = iter(items)
    while batch := tuple(islice(items, n)):
        if strict and len(batch) < n:
            raise ValueError("batched(): incomplete batch")
        yield batch


def tee(items, n=2):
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
    iterables, exhausted = [iter(items) for items in iterables], object()
    while True:
        row = [next(items, exhausted) for items in iterables]
        if all([item is exhausted for item in row]):
            return
        yield tuple([fillvalue if item is exhausted else item for item in row])


def groupby(items, key=None):
    group, group_key = [], None
    for item in items:
        item_key = item if key is None else key(item)
        if group and item_key != group_key:
            yield group_key, iter(group)
            group = []
        if not group:
            group_key = item_key
        group.append(item)
    if group:
        yield group_key, iter(group)


def product(*iterables, repeat=1):
    rows = [()]
    for items in [tuple(items) for items in iterables] * repeat:
        rows = [row + (item,) for row in rows for item in items]
    yield from rows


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


def permutations(items, r=None):
    items = tuple(items)
    return _choices(items, len(items) if r is None else r, lambda pool, index: pool[:index] + pool[index + 1 :])


def combinations(items, r):
    return _choices(tuple(items), r, lambda pool, index: pool[index + 1 :])


def combinations_with_replacement(items, r):
    return _choices(tuple(items), r, lambda pool, index: pool[index:])
