"""Generate docs/reference/conditions.md from the ``#:`` comments of the condition types, reasons and progress states.

The labels that divide a comment into parts are explained in agentworld_control/conditions.py.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import ModuleType

from agentworld_control import conditions
from agentworld_core.consensus import status as progress
from agentworld_core.manifests.resources import KINDS
from reference.markdown import table

_STATUSES = (conditions.TRUE, conditions.FALSE, conditions.UNKNOWN)
_LABEL = re.compile(rf"(?:^| )((?:{'|'.join(KINDS)}) \((?:True|False)\)|Reason|Step|Action|Event): ")
_MANUAL_PAGE = re.compile(r"docs/([a-z-]+/[a-z-]+\.md)")
_DOCS = Path(__file__).resolve().parents[2] / "docs"
_COMMENTED_CONSTANT = re.compile(r"^((?:#: .*\n)+)(\w+) = ", re.MULTILINE)

Descriptions = Mapping[str, Mapping[str, str]]
"""The parts of each constant's comment by label, keyed by the value of the constant."""

# The rules are in the operator: status/progress.py, status/proposals.py and status/kstatus.py.
_DEPLOYMENTS = """\
## When a deployment finishes or fails

[Deployment tools](../operations/gitops.md#wait-for-a-deployment) wait while `Reconciling` is `True`, and fail when
`Stalled` is `True`.

| Change | Finished when |
| --- | --- |
| New World, or scaling | All validators vote, all gateways and observers are ready, and load balancers have addresses |
| Rolling update | All pods are replaced and ready, and gateways and observers are in sync again |
| Update that is held by `spec.updateStrategy` or waits for other Worlds | Immediately |
| Key rotation | The new key signs. The overlap with the old key is not awaited |
| Key revocation | All running nodes reject the key |
| WorldModule | The module is active |
| AgentKey | The key is assigned, or the agent is banned |
| Fuel limit or state limit | The proposal is applied |
| Hibernation, or suspension of a Validator | The pods have terminated |
| Pause | Immediately, unless the World has started and is not ready, or a change of access is not in effect yet |

Volume expansion is not awaited. Neither are settings that nodes reload without a restart, except those that
`AccessApplied` covers. A change that needs offline signatures stays in progress until it is signed.

A paused or hibernated World postpones a rotation. A revocation instead fails after five minutes, because the key is
still trusted. A new AgentKey stays in progress until the World resumes.

A hibernated World, its MembershipKeys, a suspended Validator, and a World that was created paused have no `Ready`
condition, because the tools would wait forever for it to become `True`.

### Grace periods of `Stalled`

`Stalled` becomes `True` when a problem has outlasted its grace period, during which the condition is `Unknown`. An edit
of the resource's `spec` starts a new grace period. The operator keeps retrying, and clears the condition when the
problem ends.

| Problem | Stalled after |
| --- | --- |
| An invalid manifest | Immediately |
| The source of a WorldModule has an error | Immediately |
| A WorldModule or AgentKey has drifted, or its proposal is rejected | Immediately |
| The protocol version is too old for an AgentKey | Immediately |
| An image cannot be pulled, or a node or canary pod crashes | 30 seconds |
| A key or genesis module is missing, manifests contradict each other, or a change is refused | 30 seconds |
| A MembershipKey is not in use, or revokes an unknown key ID | 30 seconds |
| Any other fault of a WorldModule or AgentKey, such as a missing ConfigMap or a failed dry run | 30 seconds |
| A pod cannot be scheduled, a validator is down, or blocks are lost | 5 minutes |
| The TLS certificate is missing or unusable | 5 minutes |
| The build pod of a WorldModule fails, for example because it is evicted | 5 minutes |
| A WorldModule or AgentKey waits for approval, for signatures or for its World to be ready | Never |
| Any other wait | 30 seconds after its [progress deadline](limits.md#progress-deadlines) |
"""


def page() -> str:
    """Return the whole page. Exit if a constant has no description."""
    described, states = _read_descriptions(conditions), _read_descriptions(progress)
    reasons = {name: parts for name, parts in sorted(described.items()) if "Reason" in parts}
    with_action = {name: parts for name, parts in reasons.items() if "Action" in parts}
    informational = [(f"`{name}`", parts["Reason"]) for name, parts in reasons.items() if name not in with_action]
    steps = [(f"`{name}`", parts["Step"]) for name, parts in described.items() if "Step" in parts]
    events = [
        (event_type, _code_list(name for name, parts in reasons.items() if parts.get("Event") == f"{event_type}."))
        for event_type in ("Normal", "Warning")
    ]
    types = "\n".join(f"### {kind}\n\n{_type_table(described, kind)}" for kind in KINDS)
    return f"""\
# Conditions and reasons

<!-- Generated by hack/generate-docs from comments in the source. Do not edit. -->

This page lists the status conditions of the custom resources, the reasons of conditions and
Kubernetes Events, and the consensus progress states. Scripts can match on these names, but not on messages. To look up
a problem by its symptom, see [Troubleshooting](../operations/troubleshooting.md).

If a condition is not healthy, its message explains the problem and the remedy. `kubectl describe aw NAME` shows that
message at the top. For a local world, `agentworld status` shows the same message, and `agentworld status -o json` lists
all conditions in `local_world.conditions`. To wait for a condition, run:

```sh
kubectl wait aw/aurora --for=condition=Ready --timeout=5m
```

## Condition types

The column "Healthy" shows the status of a condition when nothing needs attention, and the column "Meaning if `True`"
describes the status `True`. A condition is `Unknown` if no validator responds, or if the nodes are not polled because
the World has no valid manifests to run from, or the control plane has failed.

{types}
{_DEPLOYMENTS}
## Reasons that need action

{_action_table("Reason", with_action)}
## Informational reasons

{table(("Reason", "Meaning"), informational)}
## Key rotation steps

During a key rotation, the reason of the MembershipKey's `Rotating` condition names the current step. The reason is
`DirectoryPending` while a published membership directory is not active yet.

{table(("Reason", "Meaning"), steps)}
## Kubernetes Events

The operator emits Events with the following reasons, which are described above. It also emits a Warning when a World
becomes `Degraded` for any other reason except `NodesNotReady`.

{table(("Type", "Reasons"), events)}
## Consensus progress states

A block is due when actions are pending, or when a module has requested a beat (a periodic timer event). If a block has
been due for ten seconds on more than half of the validators, the condition `Moving` becomes `False`, with one of these
states as its reason. No committed block is lost in any of these states. To see the state of one node, run
`agentworld consensus status`.

{_action_table("State", states)}"""


def _read_descriptions(module: ModuleType) -> Descriptions:
    """Return the parsed comment of each public string constant that a module defines."""
    source = inspect.getsource(module)
    comments = {name: " ".join(text.replace("#: ", "").split()) for text, name in _COMMENTED_CONSTANT.findall(source)}
    constants = {
        name: value
        for name, value in vars(module).items()
        if name.isupper() and not name.startswith("_") and isinstance(value, str) and value not in _STATUSES
    }
    if undescribed := [name for name in constants if name not in comments]:
        raise SystemExit(f"{module.__name__}: add a #: comment that describes {', '.join(undescribed)}")
    return {value: _split_parts(comments[name]) for name, value in constants.items()}


def _split_parts(comment: str) -> dict[str, str]:
    """Split a comment at its labels. Text before the first label is the meaning of a reason."""
    unlabeled, *pieces = _LABEL.split(_MANUAL_PAGE.sub(_link, comment))
    parts = dict(zip(pieces[::2], pieces[1::2], strict=True))
    return {"Reason": unlabeled, **parts} if unlabeled else parts


def _link(path: re.Match[str]) -> str:
    """Convert the path of a manual page to a Markdown link that shows the page's title."""
    title = (_DOCS / path[1]).read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
    return f"[{title}](../{path[1]})"


def _type_table(described: Descriptions, kind: str) -> str:
    """Return the table of the condition types that one kind of resource has."""
    rows = [
        (f"`{name}`", f"`{healthy}`", parts[label])
        for name, parts in described.items()
        for healthy in (conditions.TRUE, conditions.FALSE)
        if (label := f"{kind} ({healthy})") in parts
    ]
    return table(("Condition", "Healthy", "Meaning if `True`"), rows)


def _action_table(heading: str, described: Descriptions) -> str:
    rows = [(f"`{name}`", parts["Reason"], parts.get("Action", "None.")) for name, parts in described.items()]
    return table((heading, "Meaning", "What to do"), rows)


def _code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
