"""Vote reports: the messages with which a starting validator asks other nodes for its own signed votes."""

from __future__ import annotations

from collections.abc import Iterable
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
    """Asks a node for the recent votes and proposals of one validator."""

    world_id: Id
    validator_id: Id  #: the validator that signed them


@message(91, "vote_report")
class VoteReport:
    """The answer to GetVotes: the newest votes and proposals of the validator that a node holds."""

    height: U64  #: the height that the answering node is deciding
    has_voted_before: bool  #: true: the answering node has a record of its own votes at a lower height
    votes: Annotated[tuple[Vote, ...], items_up_to(MAX_REPORTED_VOTES)]  #: also those of recently decided heights
    proposals: Annotated[tuple[Proposal, ...], items_up_to(MAX_REPORTED_PROPOSALS)]  #: of undecided heights


def verify_report(report: VoteReport, validator_id: str, directories: Iterable[Directory]) -> None:
    """Raise a typed error unless the validator signed every message of the report with a key of that message's epoch.

    Without this check, any peer could keep a validator from voting by reporting votes that it never signed.
    """
    by_epoch = {directory.epoch: directory for directory in directories}
    messages: tuple[Vote | Proposal, ...] = (*report.votes, *report.proposals)
    for signed in messages:
        signer_id = signed.validator_id if isinstance(signed, Vote) else signed.proposer_id
        directory = by_epoch.get(signed.directory_epoch)
        member = None if directory is None else find_member(directory, validator_id)
        key = None if member is None else next((key for key in member.keys if key.key_id == signed.key_id), None)
        if directory is None or key is None or signer_id != validator_id:
            raise Unauthorized(f"is not a key of {validator_id} in its epoch", field="key_id", value=signed.key_id)
        if signed.world_id != directory.world_id:
            raise WrongWorld("is another world", field="world_id", value=signed.world_id)
        verify(signed, key.public_key)
