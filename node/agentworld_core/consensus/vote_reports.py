"""Vote reports: the messages with which a starting validator asks other nodes for its own signed votes.

The validator uses them to find out whether its disk has lost votes (see ``recovery``).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

from agentworld_core.codec import U64, Id, items_up_to, message
from agentworld_core.errors import Unauthorized, WrongWorld
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import Directory, Proposal, Vote
from agentworld_core.signing import verify

MAX_REPORTED_VOTES = 256
MAX_REPORTED_PROPOSALS = 32
REPORT_BYTES = 256 * 1024


@message(90, "get_votes")
class GetVotes:
    """A request for the recent votes and proposals of one validator that the receiving node holds."""

    world_id: Id
    validator_id: Id  #: the validator that signed them


@message(91, "vote_report")
class VoteReport:
    """The response to GetVotes: the validator's newest votes and proposals that the responding node holds."""

    height: U64  #: the height that the responding node is deciding
    has_voted_before: bool  #: true: the responding node has a record of its own votes at a lower height
    votes: Annotated[tuple[Vote, ...], items_up_to(MAX_REPORTED_VOTES)]  #: also those of recently decided heights
    proposals: Annotated[tuple[Proposal, ...], items_up_to(MAX_REPORTED_PROPOSALS)]  #: of undecided heights


def verify_report(report: VoteReport, validator_id: str, directory_at: Callable[[int], Directory]) -> None:
    """Verify that the validator signed every message of a vote report with a key that is valid at its height.

    Raises an AgentWorldError otherwise. Without this check, any peer could keep a validator from voting by reporting
    votes that it never signed, or that were signed later with a retired key. ``directory_at`` returns the membership
    directory of a height, and must raise an AgentWorldError for a height that is too far ahead to have votes.
    """
    messages: tuple[Vote | Proposal, ...] = (*report.votes, *report.proposals)
    for signed in messages:
        signer_id = signed.validator_id if isinstance(signed, Vote) else signed.proposer_id
        directory = directory_at(signed.height)
        member = find_member(directory, validator_id)
        key = None if member is None else next((key for key in member.keys if key.key_id == signed.key_id), None)
        if signed.directory_epoch != directory.epoch or key is None or signer_id != validator_id:
            raise Unauthorized(f"is not a key of {validator_id} at this height", field="key_id", value=signed.key_id)
        if signed.world_id != directory.world_id:
            raise WrongWorld("does not match this world", field="world_id", value=signed.world_id)
        verify(signed, key.public_key)
