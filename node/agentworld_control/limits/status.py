"""The condition LimitsApplied of a World, and the checkpoint that is stored with it."""

from __future__ import annotations

import dataclasses
import json
import logging
from collections.abc import Mapping
from typing import Any

from agentworld_client.governance.world_limits import FUEL, STATE, Limit
from agentworld_control import conditions as reasons
from agentworld_control.conditions import LIMITS_APPLIED, Condition, false
from agentworld_control.proposals.status import SUSPENDED_REASONS, Blocked
from agentworld_control.proposals.step import find_suspension
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.manifests.resources import World

log = logging.getLogger(__name__)

STALLED_REASONS = (reasons.PROTOCOL_TOO_OLD, reasons.DRIFTED, reasons.PROPOSAL_REJECTED, reasons.DEPLOYMENT_REFUSED)
"""The reasons of LimitsApplied that need an action by the user, other than a signature."""
_SETTLED_REASONS = (reasons.AS_EXPECTED, reasons.PROTOCOL_TOO_OLD, reasons.DRIFTED, reasons.PROPOSAL_REJECTED)


def declared_limits(world: World) -> dict[Limit, int | None]:
    """Return the value that a World declares for each limit, or None if it leaves the limit to proposals by hand."""
    return {STATE: world.spec.governance.max_state_bytes, FUEL: world.spec.governance.fuel_limit}


def fingerprint(world: World, *values: int | None) -> str:
    """Hash values of a World together with its annotation that repeats a request."""
    return content_id(encode_value([*values, world.metadata.annotations.get(REAPPLY_ANNOTATION, "")]))[:12]


@dataclass(frozen=True, kw_only=True)
class Progress:
    """The facts about one declared value that the ledger does not show."""

    request: str = ""  #: the fingerprint of the value
    reached: int | None = None  #: a version of the world's manifest in which the limit had the value
    proposal: int = 0
    proposal_height: int = 0  #: after a restore, another proposal can have the same number
    refused_attempt: str = ""
    refusal: str = ""


@dataclass(frozen=True, kw_only=True)
class LimitsStatus:
    """The result of the last step, for the spec with the fingerprint ``revision``. ``progress`` is keyed by command."""

    revision: str = ""
    progress: Mapping[str, Progress] = dataclasses.field(default_factory=dict)
    condition: Condition | None = None

    @property
    def is_in_use(self) -> bool:
        """Whether a limit is declared, or the proposal for a formerly declared one may still be open."""
        return self.condition is not None or bool(self.progress)

    @property
    def is_settled(self) -> bool:
        """Whether only an edit of the World or an applied proposal can change the status."""
        return not self.progress if self.condition is None else self.condition.reason in _SETTLED_REASONS

    @property
    def checkpoint(self) -> str | None:
        """The value of ``status.limitsCheckpoint``."""
        progress = {name: dataclasses.astuple(item) for name, item in self.progress.items()}
        return json.dumps([self.revision, progress], sort_keys=True, separators=(",", ":")) if self.is_in_use else None

    def for_spec(self, world: World) -> LimitsStatus:
        """Return the status for the current spec of a World, which may have been edited since the last step."""
        values = declared_limits(world).values()
        if not any(values):
            return LimitsStatus(progress=self.progress)
        status, revision = self, fingerprint(world, *values, world.spec.governance.rules)
        if revision != self.revision or self.condition is None or self.condition.reason in SUSPENDED_REASONS:
            pending = false(LIMITS_APPLIED, reasons.DEPLOYING, "applying the limits in spec.governance")
            status = LimitsStatus(revision=revision, progress=self.progress, condition=pending)
        suspension = find_suspension(world)
        return status if suspension is None else status.after(suspension)

    def after(self, result: LimitsStatus | Blocked) -> LimitsStatus:
        """Return the status after a step. An outage does not change a settled one."""
        if isinstance(result, LimitsStatus):
            return result
        if self.condition is None or self.is_settled:
            return self
        return dataclasses.replace(self, condition=false(LIMITS_APPLIED, result.reason, result.message))


def parse_status(stored: Mapping[str, Any]) -> LimitsStatus:
    """Read the checkpoint and the condition from the stored status of a World."""
    names = [item.name for item in dataclasses.fields(Progress)]
    try:
        revision, entries = json.loads(stored.get("limitsCheckpoint") or '["", {}]')
        progress = {name: Progress(**dict(zip(names, values, strict=False))) for name, values in entries.items()}
    except (ValueError, TypeError, AttributeError) as error:
        log.warning("ignoring the checkpoint of the World's limits, which cannot be read: %r", error)
        return LimitsStatus()
    conditions = (
        Condition(type=LIMITS_APPLIED, status=row["status"], reason=row["reason"], message=row.get("message", ""))
        for row in stored.get("conditions") or ()
        if row["type"] == LIMITS_APPLIED
    )
    return LimitsStatus(revision=revision, progress=progress, condition=next(conditions, None))
