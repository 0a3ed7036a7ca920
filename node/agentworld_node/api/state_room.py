"""Keep the built-in actions of players from filling the state. This is a policy of the gateway, not of the protocol.

Objects and mail may grow only while a quarter of the state stays free. Registrations and key changes, which a shared
token can repeat without end, stop at the last eighth. That eighth is left to the rules. An agent with a player token
also has a quota for its objects, and another one for the mail that it has sent.

An action *claims* its room from its admission until it leaves the mempool, so that many pending actions cannot pass
the check together. A gateway does not know the claims at other gateways. It therefore grants only an eighth of the
remaining room at a time.
"""

from __future__ import annotations

import asyncio
import enum
import re
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, Busy, StateFull
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import RETRY_AFTER_MS, Mempool
from agentworld_core.world.actions import AGENT_REGISTER, MESSAGE_SEND, OBJECT_CREATE, OBJECT_UPDATE, SEAL_PREFIX
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_core.world.modules.capacity import DEFAULT_STATE_LIMIT, record_size, state_limit, state_size
from agentworld_core.world.state import MailRecord, ObjectRecord, read_meta
from agentworld_core.world.tree import Tree

QUOTA_DIVISOR = 32
"""An agent's objects may take this fraction of the state's maximum size, and so may the mail that it has sent."""
PENDING_DIVISOR = 8
IDENTITY_BYTES = 1024
"""An upper bound for the records that a registration or a key change adds."""
MAX_INLINE_CHANGES = 256
"""Up to this many changed objects, and as many messages, are counted without a thread."""

GROWING_KINDS = frozenset({AGENT_REGISTER, AGENT_REKEY, OBJECT_CREATE, OBJECT_UPDATE, MESSAGE_SEND})


class Data(enum.Enum):
    """A kind of data that players add to the state. The value names it in errors."""

    OBJECTS = "objects"
    MAIL = "messages"
    IDENTITIES = "agents and keys"


_PREFIXES = {Data.OBJECTS: b"object/", Data.MAIL: b"mail/"}


@dataclass(frozen=True, kw_only=True)
class Claim:
    """The room that one action needs: ``size`` bytes, less the size of the record under the key ``replaces``.

    The action is admitted while the state stays within ``eighths`` of its maximum size. ``owner`` is the agent whose
    quota it uses, or empty.
    """

    data: Data
    size: int
    eighths: int
    owner: str = ""
    replaces: bytes = b""

    def growth(self, tree: Tree) -> int:
        """Return the bytes that the action would add to a state, or 0 if it would add none."""
        old_size = record_size(self.replaces, tree.get(self.replaces)) if self.replaces else 0
        return max(0, self.size - old_size)


def is_seal(payload: Any) -> bool:
    """Return whether the payload of ``object.create`` or ``object.update`` is exactly the seal of a transcript."""
    data = payload["data"]
    if not payload["object_id"].startswith(SEAL_PREFIX) or not isinstance(data, dict):
        return False
    if data.keys() != {"lines", "hash"} or type(data["lines"]) is not int:
        return False
    return isinstance(data["hash"], str) and re.fullmatch("[0-9a-f]{64}", data["hash"]) is not None


def claim_of(action: ActionEnvelope, payload: Any, tree: Tree, *, agent_id: str, tick: int) -> Claim | None:
    """Return the claim of a valid action of GROWING_KINDS. ``agent_id`` is empty for a client with a shared token."""
    kind = action.action_kind
    if kind == AGENT_REGISTER and agent_id:
        return None  # a player token registers only one agent
    if kind in (AGENT_REGISTER, AGENT_REKEY):
        return Claim(data=Data.IDENTITIES, size=IDENTITY_BYTES, eighths=7)
    if kind == MESSAGE_SEND:
        size = record_size(
            MailRecord.key(payload["to"], 0), MailRecord(action.actor_id, payload["body"], tick).encode()
        )
        return Claim(data=Data.MAIL, size=size, eighths=6, owner=agent_id)
    data: Value = payload["data"]
    eighths = 6
    if is_seal(payload):
        data = {**payload["data"], "lines": 0}  # an existing seal can always be updated, although its count gets longer
        eighths = 7 if agent_id else 6
    key = ObjectRecord.key(payload["object_id"])
    size = record_size(key, ObjectRecord(action.actor_id, 1, data).encode())
    # The size of another agent's object must not count, or refusals would reveal it.
    old = ObjectRecord.read(tree, payload["object_id"]) if kind == OBJECT_UPDATE else None
    replaces = key if kind == OBJECT_UPDATE and (old is None or old.owner == action.actor_id) else b""
    return Claim(data=Data.OBJECTS, size=size, eighths=eighths, owner=agent_id, replaces=replaces)


class Holdings:
    """The bytes that each agent's objects and sent messages take in the state, updated from the state's changes."""

    def __init__(self) -> None:
        self.sizes: Counter[tuple[Data, str]] = Counter()
        self._tree = Tree.empty()
        self._updating = asyncio.Lock()

    async def update(self, latest: Callable[[], Tree]) -> None:
        """Count the changes up to the state that ``latest`` returns. The first call reads all objects and mail."""
        async with self._updating:
            # While a request waits for a thread, a later one of the same agent can overtake it and use up its nonce.
            if _has_many_changes(self._tree, tree := latest()):
                self._advance(tree, await asyncio.to_thread(_count_changes, self._tree, tree))
            # A block that was committed meanwhile has released its claims, so its data must be counted here.
            self._advance(latest(), _count_changes(self._tree, latest()))

    def _advance(self, tree: Tree, changes: Counter[tuple[Data, str]]) -> None:
        for key, change in changes.items():
            self.sizes[key] += change
            if not self.sizes[key]:
                del self.sizes[key]
        self._tree = tree


def _has_many_changes(before: Tree, after: Tree) -> bool:
    return any(any(islice(after.changes(before, prefix), MAX_INLINE_CHANGES, None)) for prefix in _PREFIXES.values())


def _count_changes(before: Tree, after: Tree) -> Counter[tuple[Data, str]]:
    changes: Counter[tuple[Data, str]] = Counter()
    for data, prefix in _PREFIXES.items():
        for key, old, new in after.changes(before, prefix):
            for sign, record in ((-1, old), (1, new)):
                if record is not None:
                    changes[data, _owner_of(data, record)] += sign * record_size(key, record)
    return changes


def _owner_of(data: Data, record: bytes) -> str:
    return MailRecord.decode(record).from_ if data is Data.MAIL else ObjectRecord.decode(record).owner


class StateRoom:
    """The claims of the players' actions that this gateway has admitted."""

    def __init__(self, mempool: Mempool):
        self.holdings = Holdings()
        self._mempool = mempool
        self._claims: dict[str, tuple[Claim, int]] = {}
        # The claims whose actions are on their way to the mempool, each with the number of requests that carry it.
        self._arriving: Counter[str] = Counter()
        # The claimed bytes by kind of data and owner. The empty owner has the sum of all claims.
        self._claimed: Counter[tuple[Data, str]] = Counter()
        self._height = -1
        self._size = self._limit = 0

    def refresh(self, tree: Tree) -> None:
        """Release the claims of actions that have left the mempool, and measure the others against this state."""
        for action_id in [key for key in self._claims if key not in self._mempool and key not in self._arriving]:
            claim, growth = self._claims.pop(action_id)
            self._count(claim, -growth)
        if (height := read_meta(tree).tick) != self._height:
            self._height, self._size, self._limit = height, state_size(tree), state_limit(tree)
            # An update that added nothing when it was admitted grows its object after an earlier one has shrunk it.
            for action_id, (claim, growth) in self._claims.items():
                if claim.replaces:
                    self._claims[action_id] = claim, claim.growth(tree)
                    self._count(claim, claim.growth(tree) - growth)

    def claim(self, action_id: str, claim: Claim, tree: Tree) -> AgentWorldError | None:
        """Reserve room for an action, or return why there is none. Call ``refresh`` before, and ``settle`` after."""
        if action_id not in self._claims:
            growth = claim.growth(tree)
            if growth and (error := self._check_quota(claim, growth) or self._check_total(claim, growth)):
                return error
            self._claims[action_id] = claim, growth
            self._count(claim, growth)
        self._arriving[action_id] += 1
        return None

    def settle(self, action_ids: Iterable[str]) -> None:
        """Note that the mempool has accepted or refused these actions, for each of which ``claim`` has succeeded."""
        self._arriving -= Counter(action_ids)

    def _count(self, claim: Claim, growth: int) -> None:
        for owner in dict.fromkeys(("", claim.owner)):
            self._claimed[claim.data, owner] += growth
            if not self._claimed[claim.data, owner]:
                del self._claimed[claim.data, owner]

    def _check_quota(self, claim: Claim, growth: int) -> AgentWorldError | None:
        if not claim.owner:
            return None
        key, quota = (claim.data, claim.owner), (self._limit or DEFAULT_STATE_LIMIT) // QUOTA_DIVISOR
        if self.holdings.sizes[key] + self._claimed[key] + growth <= quota:
            return None
        remedy = "delete some objects" if claim.data is Data.OBJECTS else "wait until recipients clear their mailboxes"
        return StateFull(
            f"the {claim.data.value} of the agent {claim.owner} would exceed its quota of {quota} bytes",
            remedy=f"{remedy}, or ask the world's administrator to raise the state size limit",
            reason="agent_quota",
        )

    def _check_total(self, claim: Claim, growth: int) -> AgentWorldError | None:
        if not self._limit:
            return None
        room, pending = self._limit * claim.eighths // 8 - self._size, self._claimed[claim.data, ""]
        if growth > room:
            return StateFull(
                f"the state has no more room for the {claim.data.value} of players",
                remedy="delete data that is no longer needed, or ask the world's administrator to raise the state "
                "size limit",
                reason="reserved",
            )
        if pending and pending + growth > room // PENDING_DIVISOR:
            return Busy(
                f"pending actions have claimed the room for new {claim.data.value}",
                remedy="try again when they are committed",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return None
