"""The rate limit on submitted actions.

An action costs one credit. The action of a player costs one credit for each started KiB, because blocks store it even
if it is refused. An action is admitted while one credit is left, and the rest of its cost becomes a debt. The largest
action can therefore be sent under the lowest limit.

An agent with a player token can borrow the first credit of a request. The action is then submitted at once, but the
response is delayed until the credit is paid, which slows the client down. If its concurrent requests were refused or
held back instead, a later nonce could overtake an earlier one, whose action would then be refused permanently.

An agent pays only for requests that show its key. The other requests with its token have a bucket of their own.

Only players pay by size, because the upload of a module would otherwise take 48 times as long.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import takewhile

from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, RateLimited
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_node.api.shares import Share
from agentworld_node.metrics import Metrics
from agentworld_util.clock import monotonic_ms

DEFAULT_AGENT_RATE = RateLimit(per_second=10, burst=256)
"""The limit of an agent with a player token, unless the World sets one. The burst fills its part of the mempool."""
CREDIT_BYTES = 1024
BODY_CREDIT_BYTES = 64 * 1024
"""A player also pays one credit for this many bytes of a request's body, which the node must decode in any case."""
MAX_DELAY_MS = 8000
"""The time for which an agent can borrow credits. By default, it covers the 64 requests of a Python client."""
MAX_FREE_REPEATS = 64
FREE_REPEAT_DELAY_MS = 1000


class ClientRateLimited(RateLimited):
    """A refusal by the rate limit of a client, as opposed to the limit of the agent that has signed the action.

    Over HTTP, only this limit can fail a whole request. On a socket, ``limit`` tells the two apart.
    """

    def as_dict(self) -> dict[str, object]:
        """Return the error as a JSON object, with the value ``client`` under ``limit``."""
        return {**super().as_dict(), "limit": "client"}


@dataclass(frozen=True, kw_only=True)
class Admission:
    """The leading actions of a request that fit within the limit, and an error for each of the others.

    The caller must delay its response by ``delay_ms``.
    """

    actions: Sequence[ActionEnvelope]
    refusals: Sequence[AgentWorldError] = ()
    delay_ms: int = 0


class ClientRateLimiter:
    """Limits the rate at which each client may submit actions. With a limit of None, it limits only agents."""

    def __init__(self, limit: RateLimit | None, metrics: Metrics):
        self._clients = None if limit is None else RateLimiter(limit)
        self._agents = RateLimiter(limit or DEFAULT_AGENT_RATE)
        self._metrics = metrics

    def has_credit(self, share: Share) -> bool:
        """Return whether a client has a credit left, or may borrow one."""
        limiter = self._limiter_of(share)
        return limiter is None or limiter.wait_ms(share.rate_name, now_ms=monotonic_ms()) <= _max_delay_ms(share)

    def check_credit(self, *shares: Share) -> None:
        """Raise RateLimited unless each of an agent's shares has a credit. This charges nothing."""
        for share in shares:
            if not self.has_credit(share):
                raise self._refusal(self._agents, share, 1)

    def admit_repeats(
        self, share: Share, actions: Sequence[ActionEnvelope], *, is_repeat: Callable[[ActionEnvelope], bool]
    ) -> Admission:
        """Admit the leading repeats of an unproven request that has no credit. Raises RateLimited if there are none.

        After a reconnect, the owner repeats its actions to learn their results, and a repeat proves nothing. Refusing
        it would let any holder of the token stall the owner, so it is only delayed.
        """
        repeats = list(takewhile(is_repeat, actions[:MAX_FREE_REPEATS]))
        if not repeats:
            raise self._refusal(self._agents, share, 1)
        refusals = self._refusals(self._agents, share, actions[len(repeats) :])
        return Admission(actions=repeats, refusals=refusals, delay_ms=FREE_REPEAT_DELAY_MS)

    def charge_request(self, share: Share) -> None:
        """Charge the first credit of a request. Raises RateLimited if there is none."""
        if (limiter := self._limiter_of(share)) is None:
            return
        if not self.has_credit(share) or not limiter.borrow(share.rate_name, now_ms=monotonic_ms(), count=1):
            raise self._refusal(limiter, share, 1)

    def charge_body(self, share: Share, size: int) -> None:
        """Charge a player for a large body. Call this after ``admit``, or the debt could refuse all of its actions."""
        if size >= BODY_CREDIT_BYTES and share.is_player and (limiter := self._limiter_of(share)) is not None:
            limiter.borrow(share.rate_name, now_ms=monotonic_ms(), count=size // BODY_CREDIT_BYTES)

    def admit(self, share: Share, actions: Sequence[ActionEnvelope]) -> Admission:
        """Apply the rate limit to the actions of a request, whose first credit ``charge_request`` has charged."""
        limiter = self._limiter_of(share)
        if limiter is None or not actions:
            return Admission(actions=actions)
        name, now_ms = share.rate_name, monotonic_ms()
        # Other requests may have run up a debt while the body of this one was read.
        delay_ms = limiter.wait_ms(name, now_ms=now_ms, count=0)
        if delay_ms > _max_delay_ms(share):
            return Admission(actions=(), refusals=self._refusals(limiter, share, actions))
        if further_credits := _cost(share, actions[0]) - 1:
            limiter.borrow(name, now_ms=now_ms, count=further_credits)
        count = 1
        while count < len(actions) and not limiter.wait_ms(name, now_ms=now_ms):
            limiter.borrow(name, now_ms=now_ms, count=_cost(share, actions[count]))
            count += 1
        refusals = self._refusals(limiter, share, actions[count:])
        return Admission(actions=actions[:count], refusals=refusals, delay_ms=delay_ms)

    def charge_message(self, share: Share, action: ActionEnvelope, size: int) -> int:
        """Charge an action like a request that contains only this action, and return the delay of its result in ms.

        Raises RateLimited if it is not admitted.
        """
        limiter = self._limiter_of(share)
        if limiter is None or (_cost(share, action) == 1 and limiter.take(share.rate_name, now_ms=monotonic_ms())):
            return 0
        self.charge_request(share)
        admission = self.admit(share, (action,))
        self.charge_body(share, size)
        if admission.refusals:
            raise admission.refusals[0]
        return admission.delay_ms

    def _limiter_of(self, share: Share) -> RateLimiter | None:
        return self._agents if share.is_agent else self._clients

    def _refusals(self, limiter: RateLimiter, share: Share, actions: Sequence[ActionEnvelope]) -> list[RateLimited]:
        """Return the errors of refused actions. Each must wait for the credits of those before it, and for one more."""
        refusals, credits_needed = [], 1
        for action in actions:
            refusals.append(self._refusal(limiter, share, credits_needed))
            credits_needed += _cost(share, action)
        return refusals

    def _refusal(self, limiter: RateLimiter, share: Share, credits_needed: int) -> RateLimited:
        """Count a rate-limited action in the metrics, and return its error with a time to retry."""
        self._metrics.count("agentworld_actions_refused_total", code=RateLimited.code)
        wait_ms = max(1, limiter.wait_ms(share.rate_name, now_ms=monotonic_ms(), count=credits_needed))
        limit = limiter.limit
        by_size = "; an action counts once for each started KiB" if share.is_player else ""
        return ClientRateLimited(
            f"rate limit exceeded: {share.rate_description} may submit {limit.per_second} actions per second, with a "
            f"burst of {limit.burst}{by_size}",
            remedy=f"retry after {wait_ms} ms",
            retry_after_ms=wait_ms,
        )


def _cost(share: Share, action: ActionEnvelope) -> int:
    return -(-len(encode(action)) // CREDIT_BYTES) if share.is_player else 1


def _max_delay_ms(share: Share) -> int:
    return MAX_DELAY_MS if share.is_agent and not share.is_unproven else 0
