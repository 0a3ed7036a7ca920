"""Hierarchical round-robin scheduling that remembers whose turn it is.

The mempool keeps a tree of queues: sources, their clients, and the senders of each client. At every level the children
take turns, so a client gains nothing over other clients by using more keys.

A proposer may execute only the first few actions of a batch. The order therefore continues across blocks: a queue moves
to the back when one of its actions leaves. Queues that have not had a turn yet alternate with the others. A new sender
thus does not wait for a whole round, and a stream of new senders cannot starve the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import zip_longest

Name = str | int


class Queue:
    """A node in the mempool's tree of round-robin queues. Only leaves hold actions.

    ``count`` and ``bytes`` measure the pending actions of a leaf or of a leaf's parent. Higher levels do not maintain
    them, because they are not needed there and would add work for every action.
    """

    __slots__ = ("_last_served", "_new", "_new_first", "_served", "action_ids", "bytes", "count", "name", "parent")

    def __init__(self, name: Name = "", parent: Queue | None = None):
        self.name = name
        self.parent = parent
        self.count = 0
        self.bytes = 0
        self.action_ids: dict[str, None] = {}
        # The children that have not had a turn yet, and the others in the order of their next turn.
        self._new: dict[Name, Queue] = {}
        self._served: dict[Name, Queue] = {}
        self._new_first = True
        self._last_served: Queue | None = None

    def find(self, name: Name) -> Queue | None:
        """Return the child queue with this name, or None."""
        return self._served.get(name) or self._new.get(name)

    def open(self, name: Name) -> Queue:
        """Return the child queue with this name, creating it if needed.

        The caller must add an action below it, because empty queues are deleted only when an action is removed.
        """
        child = self._served.get(name) or self._new.get(name)
        if child is None:
            child = self._new[name] = Queue(name, self)
        return child

    def add(self, leaf: Queue, action_id: str, size: int) -> None:
        """Append an action to ``leaf``, which must be a child of this queue, and update the totals of both."""
        leaf.action_ids[action_id] = None
        leaf.count += 1
        leaf.bytes += size
        self.count += 1
        self.bytes += size

    def remove(self, leaf: Queue, action_id: str, size: int) -> None:
        """Remove an action from a leaf of this queue, and move the leaf and its ancestors to the back of the rotation.

        Queues that become empty are deleted, so the tree is bounded by the number of waiting actions.
        """
        del leaf.action_ids[action_id]
        leaf.count -= 1
        leaf.bytes -= size
        self.count -= 1
        self.bytes -= size
        self.end_turn(leaf, not leaf.count)

    def end_turn(self, child: Queue, is_empty: bool) -> None:
        """Move a child that has had its turn to the back, or delete it if it is empty. Repeat this up to the root."""
        if child is self._last_served and not is_empty:
            self._new_first = True
        else:
            was_served = self._served.pop(child.name, None) is not None
            if not was_served:
                del self._new[child.name]
            self._new_first = was_served
            self._last_served = None if is_empty else child
            if not is_empty:
                self._served[child.name] = child
        if self.parent is not None:
            self.parent.end_turn(self, is_empty and not self._served and not self._new)

    def interleave[T](self, read: Callable[[Queue], Iterator[T]]) -> Iterator[T]:
        """Interleave the items that ``read`` yields for each leaf below this queue, in round-robin order.

        The cost is proportional to the number of items consumed, not to the number of queues.
        """
        if self.action_ids:
            return read(self)
        children = self._children()
        if len(self._new) + len(self._served) == 1:
            return next(children).interleave(read)
        return round_robin(child.interleave(read) for child in children)

    def _children(self) -> Iterator[Queue]:
        """Yield the children in scheduling order, alternating between new ones and ones that have had a turn."""
        first, second = (self._new, self._served) if self._new_first else (self._served, self._new)
        for pair in zip_longest(first.values(), second.values()):
            yield from filter(None, pair)


def round_robin[T](iterators: Iterable[Iterator[T]]) -> Iterator[T]:
    """Yield one item of each iterator in turn, until all are exhausted."""
    while True:
        remaining: list[Iterator[T]] = []
        for iterator in iterators:
            for item in iterator:
                yield item
                remaining.append(iterator)
                break
        if not remaining:
            return
        iterators = remaining
