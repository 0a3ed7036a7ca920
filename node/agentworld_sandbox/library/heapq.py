"""Python's ``heapq`` for rule scripts. The heap operations are in node/interpreter/ordering.c.

Items move exactly as in CPython, so a heap that is stored in the state is the same list in a native run.
"""

from _expressions import integer as _integer
from _heapq import heapify, heappop, heappush, heappushpop, heapreplace


def nsmallest(n, iterable, key=None):
    return _first(n, iter(iterable), key, False)


def nlargest(n, iterable, key=None):
    return _first(n, iter(iterable), key, True)


def _first(n, items, key, reverse):
    return sorted(items, key=key, reverse=reverse)[:n] if _integer(n) > 0 else []


def merge(*iterables, key=None, reverse=False):
    heads = []  # for each iterable that has items left: the sort key, the next item, the iterator
    for iterable in iterables:
        _add_head(heads, len(heads), iter(iterable), key)
    while heads:
        first = 0
        for index in range(1, len(heads)):
            comes_earlier = heads[first][0] < heads[index][0] if reverse else heads[index][0] < heads[first][0]
            if comes_earlier:
                first = index
        _, item, iterator = heads.pop(first)
        yield item
        _add_head(heads, first, iterator, key)


def _add_head(heads, index, iterator, key):
    """Insert an iterator's next item into ``heads`` at ``index``, unless the iterator is exhausted.

    ``heads`` is the working list of ``merge``, with a ``(sort key, next item, iterator)`` for each unfinished input.
    """
    for item in iterator:
        heads.insert(index, (item if key is None else key(item), item, iterator))
        return
