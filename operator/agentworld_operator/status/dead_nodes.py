"""Add the advice on a dead Kubernetes node to the conditions that name one of its pods.

Many steps can wait for such a pod: a restart, a rollout, a hibernation, a change of tokens, or a World that takes the
name of a deleted one. Each of their messages names the pod, so none of the steps needs to know about dead nodes.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping

from agentworld_control.conditions import MAX_MESSAGE_LENGTH, Condition
from agentworld_operator.status.kstatus import Progress

_NAME = re.compile(r"[a-z0-9](?:[-a-z0-9.]*[a-z0-9])?")


def with_advice(condition: Condition, advice_by_pod: Mapping[str, str]) -> Condition:
    """Return a condition with the advice for the first pod in its message that waits for a dead node, if any."""
    names = _NAME.findall(condition.message) if advice_by_pod else []
    return append_advice(condition, next((advice_by_pod[name] for name in names if name in advice_by_pod), ""))


def append_advice(condition: Condition, advice: str) -> Condition:
    """Return a condition whose message ends with the advice, unless that is empty or the message has it already."""
    if not advice or advice in condition.message:
        return condition
    # Shorten the message and not the advice, which could otherwise lose a warning or a part of a command.
    message = condition.message[: MAX_MESSAGE_LENGTH - len(advice) - 2]
    return dataclasses.replace(condition, message=f"{message}. {advice}")


def progress_with_advice(progress: Progress, advice_by_pod: Mapping[str, str]) -> Progress:
    """Return the progress of a resource with the advice in its faults and its remaining work."""

    def advise(conditions: Iterable[Condition]) -> list[Condition]:
        return [with_advice(condition, advice_by_pod) for condition in conditions]

    return dataclasses.replace(progress, faults=advise(progress.faults), work=advise(progress.work))
