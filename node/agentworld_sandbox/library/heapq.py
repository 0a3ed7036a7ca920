"""Python's ``heapq`` for rule scripts.

Items move exactly as in CPython, so a heap that is stored in the state is the same list in a native run.
"""


def heappush(heap, item):
    heap.append(item)
    _move_up(heap, len(heap) - 1, 0)


def heappop(heap):
    if not heap:
        raise IndexError("index out of range")
    last = heap.pop()
    return heapreplace(heap, last) if heap else last


def heapreplace(heap, item):
    if not heap:
        raise IndexError("index out of range")
    smallest, heap[0] = heap[0], item
    _move_down(heap, 0)
    return smallest


def heappushpop(heap, item):
    return heapreplace(heap, item) if heap and heap[0] < item else item


def heapify(heap):
    for position in range(len(heap) // 2 - 1, -1, -1):
        _move_down(heap, position)


def nsmallest(n, iterable, key=None):
    return sorted(iterable, key=key)[: max(n, 0)]


def nlargest(n, iterable, key=None):
    return sorted(iterable, key=key, reverse=True)[: max(n, 0)]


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


def _move_up(heap, position, top):
    item = heap[position]
    while position > top:
        parent = (position - 1) >> 1
        if not item < heap[parent]:
            break
        heap[position], position = heap[parent], parent
    heap[position] = item


def _move_down(heap, top):
    """Restore the heap below ``top``: move the smaller child up at each level, then sift the item up from the leaf."""
    item, position, size = heap[top], top, len(heap)
    child = 2 * position + 1
    while child < size:
        if child + 1 < size and not heap[child] < heap[child + 1]:
            child += 1
        heap[position], position = heap[child], child
        child = 2 * position + 1
    heap[position] = item
    _move_up(heap, position, top)
