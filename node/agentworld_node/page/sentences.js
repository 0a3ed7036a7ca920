// Made by hack/generate-wire-docs of agentworld_client/sentences.py.

export const SENTENCES = {
  "agent.registered": "[{agent_id} ]joined at {position}",
  "agent.moved": "[{agent_id} ]moved to {to}",
  "object.created": "[{owner} ]made [the object ]{object_id}: {data}",
  "object.updated": "[{owner} ]changed [the object ]{object_id}: {data}",
  "message.sent": "[{from} ]wrote to {to}: {body}",
  "mailbox.cleared": "[{agent_id} ]cleared the messages {first} to {last}",
  "action.rejected": "[{actor_id} was ]refused: {reason}[ ({code})]",
  "action.taken": "[{actor_id} did ]{kind} {payload}",
  "action.overridden": "a module made {kind} {payload} of what {actor_id} did",
  "resources.charged": "[{actor_id} ]paid {cost}",
  "resources.granted": "{agent_id} got {amount} {kind}",
  "directory.scheduled": "directory {epoch} counts from height {effective_height}",
  "module.call_failed": "[module ]{module_id} failed: {detail}[ ({code})]",
  "module.emitted": "[module {module_id}: ]{kind} {payload}",
  "module.state_updated": "module {module_id} changed its state",
  "module.activated": "[module ]{module_id} {version} is in force",
  "module.deactivated": "[module ]{module_id} is switched off: {reason}",
  "module.rolled_back": "[module ]{module_id} is {to_version} again: {reason}",
  "rule.decided": "module {module_id} says {verdict}: {notes}",
  "artifact.put": "sent one of {count} parts of a module[, {artifact}]",
  "proposal.created": "[{author} ]made proposal {proposal}",
  "proposal.shadowed": "tried proposal {proposal}: {report}",
  "proposal.approved": "[{approver} ]approved proposal {proposal}",
  "proposal.applied": "applied proposal {proposal}",
  "proposal.rejected": "[{by} ]rejected proposal {proposal}: {reason}"
};
