"""Format events as sentences, for the command line and for language models.

``hack/generate-docs`` copies the templates to the web page.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

SENTENCES = {
    "agent.registered": "[{agent_id} ]joined at {position}",
    "agent.moved": "[{agent_id} ]moved to {to}",
    "agent.left": "[{agent_id} ]left the world",
    "agent.left by a module": "{agent_id} was removed by {module_id}: {reason}",
    "agent.key_changed": "{agent_id} has a new key",
    "agent.key_changed to none": "{agent_id} was banned",
    "object.created": "[{owner} ]created [object ]{object_id}: {data}",
    "object.updated": "[{owner} ]updated [object ]{object_id}: {data}",
    "object.deleted": "[{owner} ]deleted [object ]{object_id}",
    "message.sent": "[{from} ]wrote to {to}: {body}",
    "mailbox.cleared": "[{agent_id} ]deleted messages {first} to {last}",
    "action.rejected": "[{actor_id} was ]refused: {reason}[ ({code})]",
    "action.taken": "[{actor_id} performed ]{kind} {payload}",
    "action.overridden": "a module replaced the action of {actor_id} with {kind} {payload}",
    "resources.charged": "[{actor_id} ]paid {cost}",
    "resources.granted": "{agent_id} received {amount} {kind}",
    "directory.scheduled": "membership directory {epoch} takes effect at height {effective_height}",
    "module.call_failed": "[module ]{module_id} failed: {detail}[ ({code})]",
    "module.emitted": "[module {module_id}: ]{kind} {payload}",
    "module.state_updated": "module {module_id} changed its state",
    "module.activated": "[module ]{module_id} {version} is active",
    "module.deactivated": "[module ]{module_id} was deactivated: {reason}",
    "module.rolled_back": "[module ]{module_id} was rolled back to {to_version}: {reason}",
    "rule.decided": "module {module_id} decided {verdict}: {notes}",
    "artifact.put": "uploaded one of {count} parts of a module[, {artifact}]",
    "proposal.created": "[{author} ]created proposal {proposal}",
    "proposal.shadowed": "dry run of proposal {proposal}: {report}",
    "proposal.approved": "[{approver} ]approved proposal {proposal}",
    "proposal.applied": "applied proposal {proposal}",
    "proposal.rejected": "[{by} ]rejected proposal {proposal}: {reason}",
}
"""The sentence template for each event kind.

The web page omits the bracketed parts, as it has a column for the actor.
"""

HIDDEN_KINDS = (
    "step.started",
    "step.beat",
    "nonces.used",
    "module.state_updated",
    "module.rows_changed",
    "object.swept",
    "artifact.put",
)
"""Event kinds that are shown only on request, because they are routine bookkeeping or contain module code."""


def format_event(kind: str, payload: Any, text: Callable[[str, Any], str]) -> str:
    """Format an event as a sentence, or as its kind and payload if no template fits.

    ``text`` formats one field, given its name and value.
    """
    if kind in SENTENCES and isinstance(payload, Mapping):
        if kind == "module.rolled_back" and not payload.get("to_version"):
            payload = {**payload, "to_version": "none"}
        template_key = kind
        if kind == "agent.left" and "module_id" in payload:
            template_key = f"{kind} by a module"
        elif kind == "agent.key_changed" and payload.get("new") is None:
            template_key = f"{kind} to none"
        with suppress(KeyError):  # an event of another protocol version has different fields
            template = SENTENCES[template_key].replace("[", "").replace("]", "")
            return template.format_map({name: text(name, value) for name, value in payload.items()})
    return f"{kind} {text('', payload)}"
