"""Omissions: the notice with which a proposer reports work that it could not execute and left out of its block.

That work is an action or a *beat*, the world's periodic timer event. A notice is not part of the ledger and changes no
result. It lets the other validators stop waiting for a block that will not come.

``Omissions`` reports only the beat. It takes a quorum to drop an action (see ``set_aside``).
"""

from __future__ import annotations

from typing import Annotated

from agentworld_core.codec import U64, Hash, Id, items_up_to, message
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.assembly import Failure
from agentworld_core.ledger.deadline import TIMEOUT_MS

MAX_OMISSIONS = 64
SET_ASIDE_MS = 60_000
"""How long the validators refuse to retry an action that they have set aside."""
RESUBMISSION_ADVICE = (
    f"The same signed action can be submitted again after {SET_ASIDE_MS // 1000} s, unless a later action of the agent "
    "has been committed by then. It is executed at most once"
)
BEAT_RETRY_MS = 10_000
"""The delay before a proposer retries a beat (the world's periodic timer event) that it could not execute."""


@message(79, "omission")
class Omission:
    """An action or a periodic timer event (beat) that a proposer could not execute and has left out of its block."""

    action_id: Hash | None  #: the action that was set aside; null: the beat was postponed
    module_id: Id | None  #: the module that was called last; null: no module was called
    timed_out: bool  #: true: it exceeded the proposer's time limit; false: it raised an unexpected error


@message(80, "omissions")
class Omissions:
    """A proposer's notice that it could not execute the periodic timer event (beat) and has left it out of one block.

    The notice takes effect only if that proposer's block is committed. It is refused if it names an action.
    """

    height: U64  #: the height of that block
    omissions: Annotated[tuple[Omission, ...], items_up_to(MAX_OMISSIONS)]


def omission_of(failure: Failure) -> Omission:
    """Convert a proposer's failure to execute an action or timer event into the message that reports it to peers."""
    action_id = None if failure.action is None else failure.action.action_id
    return Omission(action_id, failure.module_id or None, failure.timed_out)


def cause_of(omission: Omission) -> str:
    """Return why a proposer left work out of its block, as a stable label for errors and metrics.

    The label is ``timeout`` or ``error``.
    """
    return "timeout" if omission.timed_out else "error"


def describe_omission(omission: Omission, proposer_id: str) -> str:
    """Return a message that explains why a proposer left out an action or timer event, naming module and validator."""
    subject = "the beat is postponed" if omission.action_id is None else "the action was set aside"
    return f"{subject}: it {describe_cause(omission)} on validator {proposer_id}"


def describe_cause(omission: Omission) -> str:
    """Return how an execution has failed and in which module, as the predicate of a sentence."""
    cause = f"took longer than {TIMEOUT_MS // 1000} s" if omission.timed_out else "raised an internal error"
    return cause if omission.module_id is None else f"{cause} in module {omission.module_id}"


def remedy_for(omission: Omission, proposer_id: str) -> str:
    """Return advice for the world's administrator on an action or timer event that a proposer could not execute."""
    if omission.timed_out:
        return "make the rules do less work at once, or give the validators more CPU"
    return f"see the traceback in the log of {proposer_id}"


class SetAside(AgentWorldError):
    """The validators could not execute the action, or an earlier one of its agent. Its nonce is still unused."""

    code = "set_aside"
    http_status = 422
    module_id: str | None = None
    administrator_remedy = ""

    def __init__(self, omission: Omission, proposer_id: str):
        super().__init__(
            describe_omission(omission, proposer_id),
            field="action_id",
            value=omission.action_id,
            reason=cause_of(omission),
            remedy=f"{remedy_for(omission, proposer_id)}. {RESUBMISSION_ADVICE}",
        )
        self.module_id = omission.module_id
        self.administrator_remedy = remedy_for(omission, proposer_id)

    def as_dict(self) -> dict[str, object]:
        """Return the error as a JSON object, with the ``module_id`` of the last called module if there was one."""
        document = super().as_dict()
        return document if self.module_id is None else {**document, "module_id": self.module_id}


class SuccessorSetAside(SetAside):
    """The action was dropped together with an earlier action of its agent. It has not used its nonce."""

    def __init__(self) -> None:
        AgentWorldError.__init__(
            self,
            "the action was set aside, because it follows an action of the same agent that was set aside",
            reason="earlier_action",
            remedy=f"if it does not depend on that action, sign it again with a new nonce. {RESUBMISSION_ADVICE}",
        )
