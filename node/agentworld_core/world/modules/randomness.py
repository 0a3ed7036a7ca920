"""The sources of random numbers in a seeded world, from protocol version 4 on.

A world with a seed adds ``chance`` to each action or event that a module receives. It is the digest of the seed,
followed by fields that each end with a zero byte. Modules hash it, so it is not hashed here.

| trigger | fields after the digest |
|---|---|
| action | ``action``, actor, kind, number of the actor's earlier actions of this kind |
| registration of a new id | ``newcomer``, actor, number of refused registrations of new ids in the world |
| beat | ``beat``, number of the beat |
| other event | ``event``, owner, kind, number of the owner's earlier events of this kind |

The *owner* of an event is the agent whose action led to it, directly or through other events. It is ``WORLD`` if there
is no such action, or if the key of that action has never registered its actor. The kind of a module's event is the kind
that the module gave it. Actions and events about the seal of a transcript all have the kind ``SEAL``, so that a
recording does not change the numbers for other objects.

Each owner has a map of counters. An action is counted once a module is called for it, even if it is then refused.
Otherwise a rule that refuses at random would draw the same number for every retry. An event is counted when it is due
for delivery and a module other than its emitter subscribes to its kind. The events of a refused action are dropped
before that.

No field depends on a hash, a nonce, an event id or a block boundary. These bytes are part of the protocol, and
docs/reference/modules.md has test vectors for them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

WORLD = ""
"""The owner of the counters that belong to no agent."""
NEWCOMERS = "newcomers:"
"""The counter of ``WORLD`` for refused registrations. A refused newcomer must leave no record of its own."""
SEAL = "seal:"
SHARED = "*"
"""The counter for all kinds that have no counter of their own."""
MAX_COUNTERS = 128
"""The most counters of one owner, besides ``SHARED``. A subscription to ``lake.*`` admits any number of kinds."""


def seed_digest(seed: str) -> bytes:
    """Return the 32 bytes with which every source of a world with this seed starts."""
    return hashlib.sha256(b"agentworld/v1/seed\0" + seed.encode()).digest()


def action_chance(digest: bytes, actor_id: str, kind: str, count: int) -> bytes:
    """Return the source for an action of an agent that is, or was, registered. Its counter is named ``kind``."""
    return digest + f"action\0{actor_id}\0{kind}\0{count}\0".encode()


def newcomer_chance(digest: bytes, actor_id: str, count: int) -> bytes:
    """Return the source for the first registration of an id. ``count`` is the value of ``NEWCOMERS``."""
    return digest + f"newcomer\0{actor_id}\0{count}\0".encode()


def beat_chance(digest: bytes, beat: int) -> bytes:
    """Return the source for the beat with this number."""
    return digest + f"beat\0{beat}\0".encode()


def event_chance(digest: bytes, owner: str, kind: str, count: int) -> bytes:
    """Return the source for an event other than a beat. Its counter is named ``event_counter(kind)``."""
    return digest + f"event\0{owner}\0{kind}\0{count}\0".encode()


def event_counter(kind: str) -> str:
    """Return the name of the counter for a kind of event, which differs from that for an action of the same kind."""
    return f"event:{kind}"


def current_count(counters: Mapping[str, int], name: str) -> int:
    """Return the number that the next action or event of a counter gets.

    A new counter starts from ``SHARED``, so a kind that has used the shared counter never repeats a number.
    """
    count = counters.get(name)
    return counters.get(SHARED, 0) if count is None else count


def advance(counters: dict[str, int], name: str, *, has_room: bool = True) -> int:
    """Return ``current_count``, and advance the counter in place.

    ``SHARED`` stands in for a new counter if the owner has ``MAX_COUNTERS``, or if the state has no room for it.
    """
    count = counters.get(name)
    if count is None:
        count = counters.get(SHARED, 0)
        if not has_room or len(counters) >= MAX_COUNTERS:
            name = SHARED
    counters[name] = count + 1
    return count
