"""Base exceptions, each with a stable code, a message and an optional remedy.

The ``code`` appears unchanged in HTTP errors, events, metrics and conditions. ``wire`` is the coarser code of the
request/response protocol. It alone determines whether a client may retry.
"""

from __future__ import annotations

from typing import ClassVar

__all__ = [
    "ActorLimit",
    "AgentWorldError",
    "Busy",
    "Expired",
    "HashMismatch",
    "InvalidField",
    "InvalidSignature",
    "KeyRevoked",
    "MalformedEncoding",
    "NewerFormat",
    "NonceUsed",
    "NotAvailable",
    "NotFound",
    "Paused",
    "RateLimited",
    "ReceiptPruned",
    "StateFull",
    "StateMismatch",
    "TimedOut",
    "TlsRequired",
    "TooLarge",
    "Unauthenticated",
    "Unauthorized",
    "Unsupported",
    "WrongWorld",
]

RETRYABLE_WIRE_CODES = frozenset({"ERR_BUSY", "ERR_RATE_LIMITED", "ERR_TIMEOUT", "ERR_NOT_AVAILABLE"})
WIRE_CODES = RETRYABLE_WIRE_CODES | {
    "ERR_NOT_FOUND",
    "ERR_BAD_REQUEST",
    "ERR_INVALID_HASH",
    "ERR_STATE_MISMATCH",
    "ERR_UNSUPPORTED",
    "ERR_UNAUTHORIZED",
}


class AgentWorldError(Exception):
    """Base class of all agent-world errors.

    ``field`` and ``value`` identify the invalid input, and ``remedy`` tells the user how to fix it. ``retry_after_ms``
    is the delay after which the same request may succeed, or 0 if unknown. ``reason`` is a stable identifier that
    distinguishes causes with the same ``code``.
    """

    code: ClassVar[str] = "internal"
    wire: ClassVar[str] = "ERR_BAD_REQUEST"
    http_status: ClassVar[int] = 400

    def __init__(
        self,
        message: str,
        *,
        field: str | None = None,
        value: object = None,
        remedy: str | None = None,
        retry_after_ms: int = 0,
        reason: str | None = None,
    ):
        super().__init__(message)
        self.message = message
        self.field = field
        self.value = value
        self.remedy = remedy
        self.retry_after_ms = retry_after_ms
        self._reason = reason

    def __reduce__(self) -> tuple[object, ...]:
        # By default, unpickling calls the class with only the message, which some subclasses do not accept.
        return _create_without_init, (type(self), self.args), vars(self)

    @property
    def reason(self) -> str:
        """A stable identifier of the cause. It defaults to ``code``."""
        return self._reason or self.code

    @property
    def retryable(self) -> bool:
        """Whether the same request may succeed later."""
        return self.wire in RETRYABLE_WIRE_CODES

    def as_dict(self) -> dict[str, object]:
        """Return the error as it appears in HTTP responses and ``--output json``. Unset attributes are omitted."""
        result: dict[str, object] = {
            "code": self.code,
            "message": self.message,
            "retryable": self.retryable,
        }
        if self._reason is not None:
            result["reason"] = self._reason
        if self.field is not None:
            result["field"] = self.field
        if self.value is not None:
            result["value"] = str(self.value)[:200]
        if self.remedy is not None:
            result["remedy"] = self.remedy
        if self.retry_after_ms:
            result["retry_after_ms"] = self.retry_after_ms
        return result

    def __str__(self) -> str:
        text = self.message
        if self.field is not None:
            text = f"{self.field}: {text}"
        if self.value is not None:
            text = f"{text} (got {str(self.value)[:200]!r})"
        return f"{text}; {self.remedy}" if self.remedy else text


def _create_without_init(kind: type[AgentWorldError], args: tuple[object, ...]) -> AgentWorldError:
    return kind.__new__(kind, *args)


class InvalidField(AgentWorldError):
    """A field has an invalid value."""

    code = "invalid_field"


class MalformedEncoding(AgentWorldError):
    """The bytes are not the canonical encoding of the expected message."""

    code = "malformed_encoding"


class TooLarge(AgentWorldError):
    """The input exceeds a size limit, and was rejected before it was processed."""

    code = "too_large"
    http_status = 413


class InvalidSignature(AgentWorldError):
    """A signature is missing, or does not verify with the given key."""

    code = "invalid_signature"
    wire = "ERR_UNAUTHORIZED"
    http_status = 401


class TlsRequired(AgentWorldError):
    """The request used plain HTTP, but the port serves only HTTPS."""

    code = "tls_required"


class Unauthenticated(AgentWorldError):
    """The request needs a bearer token, but has none or an invalid one."""

    code = "unauthenticated"
    wire = "ERR_UNAUTHORIZED"
    http_status = 401


class Unauthorized(AgentWorldError):
    """The signer or the token is known, but is not allowed to perform this operation."""

    code = "unauthorized"
    wire = "ERR_UNAUTHORIZED"
    http_status = 403


class KeyRevoked(Unauthorized):
    """The signing key has been revoked."""

    code = "key_revoked"


class HashMismatch(AgentWorldError):
    """The hash of the content does not match its content id."""

    code = "hash_mismatch"
    wire = "ERR_INVALID_HASH"


class StateMismatch(AgentWorldError):
    """A block, head or membership directory contradicts the state that has already been verified."""

    code = "state_mismatch"
    wire = "ERR_STATE_MISMATCH"
    http_status = 409


class WrongWorld(AgentWorldError):
    """The message belongs to another world."""

    code = "wrong_world"


class NotFound(AgentWorldError):
    """The requested item does not exist on this node."""

    code = "not_found"
    wire = "ERR_NOT_FOUND"
    http_status = 404


class Unsupported(AgentWorldError):
    """This node does not support the kind, method or version."""

    code = "unsupported"
    wire = "ERR_UNSUPPORTED"


class NewerFormat(Unsupported):
    """Stored data has the format of a newer agent-world version. The data is not damaged."""

    code = "newer_format"

    def __init__(self, what: str, number: object, *, known: int, field: str):
        super().__init__(
            f"{what} is version {number} and needs a newer agent-world (this release supports up to {known})",
            field=field,
            remedy="the data is not damaged: use the release that wrote it, or a newer release",
        )


class Busy(AgentWorldError):
    """A bounded queue is full; try again later."""

    code = "busy"
    wire = "ERR_BUSY"
    http_status = 503


class Paused(Busy):
    """The world is paused; retry the same request until it is resumed."""

    code = "paused"


class RateLimited(AgentWorldError):
    """The client has exceeded its rate limit; retry after the delay given in the error."""

    code = "rate_limited"
    wire = "ERR_RATE_LIMITED"
    http_status = 429


class NotAvailable(AgentWorldError):
    """The peer or service is unreachable; try again later."""

    code = "not_available"
    wire = "ERR_NOT_AVAILABLE"
    http_status = 503


class TimedOut(AgentWorldError):
    """The request timed out, so its outcome is unknown."""

    code = "timed_out"
    wire = "ERR_TIMEOUT"
    http_status = 504


class Expired(TimedOut):
    """The action waited too long on this node. It is safe to resubmit, because it executes at most once."""

    code = "action_expired"


class NonceUsed(AgentWorldError):
    """The actor has already used this nonce for another action, or the nonce is too old to be tracked."""

    code = "nonce_used"
    http_status = 409


class ReceiptPruned(NonceUsed):
    """The nonce is used, possibly by this same action. Sign the action again only if it was never sent before.

    The receipt that would show which action used the nonce has been pruned.
    """

    code = "receipt_pruned"


class StateFull(AgentWorldError):
    """The state has no room for this data of a player, or the player's agent has used up its quota."""

    code = "state_full"
    http_status = 409


class ActorLimit(AgentWorldError):
    """The actor has reached the limit on pending actions."""

    code = "actor_limit"
    wire = "ERR_RATE_LIMITED"
    http_status = 429
