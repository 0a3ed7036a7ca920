"""The actions that a gateway has yet to send, because its links are full."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

from agentworld_core.codec import encode
from agentworld_core.ordering.mempool import PendingAction
from agentworld_core.ordering.turns import Queue


def size_of(entry: PendingAction) -> int:
    """Return the encoded size of an action in bytes."""
    return len(encode(entry.action))


def take_fitting(entries: Iterable[PendingAction], max_bytes: int) -> list[PendingAction]:
    """Return the leading entries that fit into ``max_bytes``, but at least one."""
    taken: list[PendingAction] = []
    for entry in entries:
        max_bytes -= size_of(entry)
        if taken and max_bytes < 0:
            break
        taken.append(entry)
    return taken


class Backlog:
    """A queue of actions in which clients take turns, and so do the senders of a client, as they do in the mempool.

    The actions of one sender keep their order. A key stays with its sender while it has pending actions, so its nonces
    keep their order too, even if they arrive from several addresses.
    """

    def __init__(self, entries: Iterable[PendingAction] = ()):
        self.bytes = 0
        self._entries: dict[str, tuple[int, PendingAction]] = {}
        self._arrivals = itertools.count()
        self._clients = Queue()
        self._senders: dict[int, tuple[Queue, Queue]] = {}  # the queues of the sender's client and of the sender
        self.add(entries)

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, action_id: str) -> bool:
        return action_id in self._entries

    def count_of(self, source: str) -> int:
        """Return how many actions of a client are queued."""
        client = self._clients.find(source)
        return 0 if client is None else client.count

    def add(self, entries: Iterable[PendingAction]) -> None:
        """Append the actions that are not queued yet."""
        for entry in entries:
            if entry.action.action_id in self._entries:
                continue
            if entry.sender not in self._senders:
                client = self._clients.open(entry.source)
                self._senders[entry.sender] = client, client.open(entry.sender)
            client, sender = self._senders[entry.sender]
            client.add(sender, entry.action.action_id, size_of(entry))
            self._entries[entry.action.action_id] = next(self._arrivals), entry
            self.bytes += size_of(entry)

    def remove(self, action_id: str) -> None:
        """Remove an action if it is queued. This counts as a turn of its sender."""
        if action_id not in self._entries:
            return
        _, entry = self._entries.pop(action_id)
        client, sender = self._senders[entry.sender]
        client.remove(sender, action_id, size_of(entry))
        self.bytes -= size_of(entry)
        if not sender.count:
            del self._senders[entry.sender]

    def take(self, max_bytes: int) -> list[PendingAction]:
        """Remove the actions whose turn it is, at least one, and return them in arrival order."""

        def read(sender: Queue) -> Iterator[PendingAction]:
            return (self._entries[action_id][1] for action_id in sender.action_ids)

        turns = take_fitting(self._clients.interleave(read), max_bytes)
        taken = sorted(turns, key=lambda entry: self._entries[entry.action.action_id][0])
        for entry in turns:
            self.remove(entry.action.action_id)
        return taken
