"""Compare the validators' execution reports for one block, and find the actions that they disagree about.

The comparison treats all reports alike, and never uses the results that the proposal states. If the reports of a quorum
agree, nothing is disputed. Honest validators that form a quorum either agree or have not reported yet, so a liar can
cause a ``Split``, but never a final one while they are awaited.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.execution_report import FAILED, ExecutionReport, alone_digest, in_order_digest
from agentworld_core.membership.directory import is_quorum
from agentworld_core.messages import Directory


@dataclass(frozen=True, kw_only=True)
class Split:
    """The validators' different results for one execution, none of which has a quorum.

    Each of the ``groups`` lists the validators with the same result. The validators in ``failed`` have no result.
    """

    groups: tuple[tuple[str, ...], ...]
    failed: tuple[str, ...]

    def is_final(self, directory: Directory, awaited: Collection[str]) -> bool:
        """Return whether no result can get a quorum, even if all ``awaited`` validators without one report it."""
        known = {*self.failed, *(member_id for group in self.groups for member_id in group)}
        silent = [member_id for member_id in awaited if member_id not in known]
        return not any(is_quorum(directory, [*group, *silent]) for group in self.groups or [()])


@dataclass(frozen=True, kw_only=True)
class Disagreement:
    """The causes for which a block has no quorum, and the part of it that a proposer should try next."""

    block: Split
    #: the disputed actions, by their position in the block
    actions: Mapping[int, Split]
    #: the disputed beat (periodic timer event), if it can be postponed
    beat: Split | None
    #: even a block without actions and without a postponable beat is disputed, so leaving out work does not help
    is_unavoidable: bool
    #: the number of leading actions to propose again
    retry_count: int
    #: those actions are known to be undisputed only at a time before the beat
    retry_before_beat: bool


def find_split(directory: Directory, digests: Mapping[str, bytes]) -> Split | None:
    """Group the validators by digest. Return None if all known digests agree, or if those of a quorum do."""
    groups: dict[bytes, list[str]] = {}
    for member_id, digest in sorted(digests.items()):
        if digest:
            groups.setdefault(digest, []).append(member_id)
    failed = groups.pop(FAILED, [])
    if (len(groups) < 2 and not failed) or any(is_quorum(directory, group) for group in groups.values()):
        return None
    return Split(groups=tuple(map(tuple, groups.values())), failed=tuple(failed))


def compare_reports(
    directory: Directory, reports: Mapping[str, ExecutionReport], *, action_count: int, can_postpone_beat: bool
) -> Disagreement | None:
    """Compare the reports for one block, given by member id. Return None if the block is not disputed."""

    def split_of(digest_of: Callable[..., bytes], *arguments: int) -> Split | None:
        return find_split(directory, {member: digest_of(report, *arguments) for member, report in reports.items()})

    block = split_of(lambda report: report.result)
    if block is None:
        return None
    # If the baseline differs, so does every action that is executed on top of it, and none of them is to blame.
    is_unavoidable = split_of(lambda report: report.baseline) is not None
    positions = range(0 if is_unavoidable else action_count)
    parting = next((position for position in positions if split_of(in_order_digest, position)), None)
    # An action before the parting is harmless in its place, even if it differs without the actions that precede it.
    actions = {position: split for position in positions[parting:] if (split := split_of(alone_digest, position))}
    beat = None
    if can_postpone_beat and not is_unavoidable:
        beat = split_of(lambda report: report.start) if action_count else block
    # If only the roots of the block differ, any action may be the cause, so the block is halved.
    agreed_count = min([action_count // 2 if parting is None else parting, *actions])
    # The first action may differ only after the beat, or only together with later actions. It then gets a block of its
    # own. With an empty block instead, the next height would repeat the dispute.
    is_first_alone = agreed_count == 0 and action_count > 0 and 0 not in actions
    return Disagreement(
        block=block,
        actions=actions,
        beat=beat,
        is_unavoidable=is_unavoidable,
        retry_count=1 if is_first_alone else agreed_count,
        retry_before_beat=is_first_alone or beat is not None,
    )
