"""Keep released import paths and names working after they have been moved or renamed.

``ALIASES`` is the only record of old names. A key such as ``package.module`` is a module that has moved. Importing it
returns the same module object as the new path, so ``isinstance`` and monkeypatching behave as before. A key such as
``package.module:name`` is a name that has been renamed or has left its module.

Type checkers do not see these aliases. Code in this repository must use the new names.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

ALIASES = {
    "agentworld.gateway:description_of": "agentworld_client.description:description_of",
    "agentworld.testing:with_parameters": "agentworld.parameters:with_parameters",
    "agentworld.world:Value": "agentworld_core.codec:Value",
    "agentworld.world:description_of": "agentworld_client.description:description_of",
    "agentworld.world:read_module": "agentworld.modules:read_module",
    "agentworld.world:read_scripts": "agentworld.modules:read_scripts",
    "agentworld.world:share": "agentworld.parameters:share",
    "agentworld.world:with_parameters": "agentworld.parameters:with_parameters",
    "agentworld_client.agent:Genesis": "agentworld_core.messages:Genesis",
    "agentworld_client.agent:SHORTEST_PAUSE": "agentworld_client.gateway:SHORTEST_PAUSE",
    "agentworld_client.agent:Unauthorized": "agentworld_core.errors:Unauthorized",
    "agentworld_client.agent:Value": "agentworld_core.codec:Value",
    "agentworld_client.agent:kept": "agentworld_client.agent_keys:kept",
    "agentworld_client.agent:submit_all": "agentworld_client.submit:submit_all",
    "agentworld_client.agent_keys:user_folder": "agentworld_client.util.files:user_data_dir",
    "agentworld_client.archive": "agentworld_client.audit.archive",
    "agentworld_client.archive_file": "agentworld_client.audit.archive_file",
    "agentworld_client.archive_file:written_whole": "agentworld_client.util.files:atomic_writer",
    "agentworld_client.bucket_copy": "agentworld_control.restore.restore_point",
    "agentworld_client.bucket_copy:AgentWorldError": "agentworld_core.errors:AgentWorldError",
    "agentworld_client.bucket_copy:Copy": "agentworld_control.restore.restore_point:RestorePoint",
    "agentworld_client.bucket_copy:Kept": "agentworld_control.restore.key_backup:KeyBackup",
    "agentworld_client.bucket_copy:NotAvailable": "agentworld_core.errors:NotAvailable",
    "agentworld_client.bucket_copy:OpenedCopy": "agentworld_control.restore.key_backup:DecryptedBackup",
    "agentworld_client.bucket_copy:find_copy": "agentworld_control.restore.restore_point:find_restore_point",
    "agentworld_client.bucket_copy:keys_named": "agentworld_control.restore.unsigned_backup:select_listed_keys",
    "agentworld_client.bucket_copy:listing": "agentworld_client.util.text:listing",
    "agentworld_client.bucket_copy:open_copy": "agentworld_control.restore.key_backup:decrypt_backup",
    "agentworld_client.bucket_copy:unseal": "agentworld_control.restore.key_backup:unseal",
    "agentworld_client.bucket_pages": "agentworld_client.bucket.layout",
    "agentworld_client.bucket_pages:NOT_WHOLE": "agentworld_client.bucket.layout:DAMAGED_OBJECT_REMEDY",
    "agentworld_client.bucket_pages:PAGE": "agentworld_client.bucket.layout:PAGE_ROWS",
    "agentworld_client.bucket_source": "agentworld_client.bucket.source",
    "agentworld_client.bucket_source:ANSWER_BYTES": "agentworld_client.bucket.source:MAX_RESULT_BYTES",
    "agentworld_client.bucket_source:AT_ONCE": "agentworld_client.bucket.source:MAX_PARALLEL_DOWNLOADS",
    "agentworld_client.bucket_source:FOLDER_BYTES": "agentworld_client.bucket.source:MAX_DOCUMENTS_BYTES",
    "agentworld_client.bucket_source:HashMismatch": "agentworld_core.errors:HashMismatch",
    "agentworld_client.bucket_source:NOT_WHOLE": "agentworld_client.bucket.layout:DAMAGED_OBJECT_REMEDY",
    "agentworld_client.bucket_source:OTHER_OBJECTS": "agentworld_client.bucket.object_store:FOREIGN_OBJECTS_REMEDY",
    "agentworld_client.bucket_source:PAGE": "agentworld_client.bucket.layout:PAGE_ROWS",
    "agentworld_client.bucket_source:ROW_BYTES": "agentworld_client.bucket.layout:ROW_BYTES",
    "agentworld_client.bucket_source:blob_name": "agentworld_client.bucket.layout:blob_name",
    "agentworld_client.bucket_source:content_id": "agentworld_core.hashing:content_id",
    "agentworld_client.bucket_source:first_on_page": "agentworld_client.bucket.layout:first_on_page",
    "agentworld_client.bucket_source:page_name": "agentworld_client.bucket.layout:page_name",
    "agentworld_client.bucket_source:read_page": "agentworld_client.bucket.layout:read_page",
    "agentworld_client.changes": "agentworld_client.audit.state_diff",
    "agentworld_client.changes:WorldEvent": "agentworld_core.messages:WorldEvent",
    "agentworld_client.checkpoint": "agentworld_client.audit.checkpoint",
    "agentworld_client.clock": "agentworld_client.util.clock",
    "agentworld_client.clock:moment_text": "agentworld_client.util.clock:format_utc",
    "agentworld_client.conditions": "agentworld_control.conditions",
    "agentworld_client.conditions:MAX_MESSAGE": "agentworld_control.conditions:MAX_MESSAGE_LENGTH",
    "agentworld_client.conditions:Stored": "agentworld_control.conditions:StoredConditions",
    "agentworld_client.conditions:dated": "agentworld_control.conditions:serialize_conditions",
    "agentworld_client.conditions:listing": "agentworld_client.util.text:listing",
    "agentworld_client.divergence": "agentworld_client.audit.divergence",
    "agentworld_client.divergence:BUNDLE_LIMIT": "agentworld_client.audit.verifier:BUNDLE_LIMIT",
    "agentworld_client.divergence:Receipt": "agentworld_core.messages:Receipt",
    "agentworld_client.divergence:ReceiptList": "agentworld_core.messages:ReceiptList",
    "agentworld_client.divergence:WorldEvent": "agentworld_core.messages:WorldEvent",
    "agentworld_client.divergence:chain_before": "agentworld_client.audit.checkpoint:chain_before",
    "agentworld_client.divergence:decode": "agentworld_core.codec:decode",
    "agentworld_client.divergence:walk": "agentworld_client.audit.history:walk",
    "agentworld_client.documents": "agentworld_client.json_format",
    "agentworld_client.effects:ActionNotTaken": "agentworld_client.errors:ActionNotTaken",
    "agentworld_client.effects:Value": "agentworld_core.codec:Value",
    "agentworld_client.effects:read_value": "agentworld_client.governance:read_value",
    "agentworld_client.export": "agentworld_client.audit.export",
    "agentworld_client.extras": "agentworld_client.util.extras",
    "agentworld_client.files": "agentworld_client.util.files",
    "agentworld_client.files:sync_folder": "agentworld_client.util.files:sync_directory",
    "agentworld_client.files:user_folder": "agentworld_client.util.files:user_data_dir",
    "agentworld_client.files:write_whole": "agentworld_client.util.files:write_atomically",
    "agentworld_client.files:written_whole": "agentworld_client.util.files:atomic_writer",
    "agentworld_client.futures": "agentworld_client.audit.fork_comparison",
    "agentworld_client.futures:Deed": "agentworld_client.audit.fork_comparison:ExecutedAction",
    "agentworld_client.futures:Futures": "agentworld_client.audit.fork_comparison:ForkComparison",
    "agentworld_client.futures:compare_futures": "agentworld_client.audit.fork_comparison:compare_forks",
    "agentworld_client.futures:name_of": "agentworld_client.audit.fork_comparison:module_label",
    "agentworld_client.gateway:Actions": "agentworld_core.messages:Actions",
    "agentworld_client.gateway:AgentWorldError": "agentworld_core.errors:AgentWorldError",
    "agentworld_client.gateway:InvalidField": "agentworld_core.errors:InvalidField",
    "agentworld_client.gateway:NonceUsed": "agentworld_core.errors:NonceUsed",
    "agentworld_client.gateway:NotAvailable": "agentworld_core.errors:NotAvailable",
    "agentworld_client.gateway:Paused": "agentworld_core.errors:Paused",
    "agentworld_client.gateway:WrongWorld": "agentworld_core.errors:WrongWorld",
    "agentworld_client.gateway:checked_addresses": "agentworld_client.errors:checked_addresses",
    "agentworld_client.gateway:key_id_of": "agentworld_core.signing:key_id_of",
    "agentworld_client.gateway:no_gateway": "agentworld_client.errors:no_gateway",
    "agentworld_client.gateway:refusal": "agentworld_client.errors:refusal",
    "agentworld_client.gateway:retry_after_ms": "agentworld_client.errors:retry_after_ms",
    "agentworld_client.gateway:rows_of": "agentworld_client.events:rows_of",
    "agentworld_client.gateway:unreachable": "agentworld_client.errors:unreachable",
    "agentworld_client.governor": "agentworld_client.governance",
    "agentworld_client.governor:decode_value": "agentworld_core.codec:decode_value",
    "agentworld_client.governor:doubtful_kinds": "agentworld_client.governance:subscription_warnings",
    "agentworld_client.governor:unheard_kinds": "agentworld_client.governance:unknown_event_warnings",
    "agentworld_client.history": "agentworld_client.audit.history",
    "agentworld_client.home": "agentworld_control.backend",
    "agentworld_client.home:Home": "agentworld_control.backend:Backend",
    "agentworld_client.home:Signed": "agentworld_control.backend:SignedDocuments",
    "agentworld_client.home:needs_new_key": "agentworld_control.backend:key_reuse_error",
    "agentworld_client.inspector": "agentworld_client.audit.inspector",
    "agentworld_client.inspector:check_hash": "agentworld_core.ids:check_hash",
    "agentworld_client.judge": "agentworld_control.health",
    "agentworld_client.judge:CONTINUE_AT": "agentworld_client.status:CONTINUE_AT",
    "agentworld_client.judge:Directory": "agentworld_core.messages:Directory",
    "agentworld_client.judge:Genesis": "agentworld_core.messages:Genesis",
    "agentworld_client.judge:InvalidField": "agentworld_core.errors:InvalidField",
    "agentworld_client.judge:MemberRevocations": "agentworld_client.status:MemberRevocations",
    "agentworld_client.judge:MembershipPass": "agentworld_control.membership_result:MembershipResult",
    "agentworld_client.judge:NodeStatus": "agentworld_client.status:NodeStatus",
    "agentworld_client.judge:Observation": "agentworld_control.membership_result:Observation",
    "agentworld_client.judge:Revocation": "agentworld_core.messages:Revocation",
    "agentworld_client.judge:STALLED_MS": "agentworld_control.health_checks:STALLED_MS",
    "agentworld_client.judge:Situation": "agentworld_control.observed:ObservedWorld",
    "agentworld_client.judge:StorageSummary": "agentworld_client.status:StorageSummary",
    "agentworld_client.judge:Stored": "agentworld_control.conditions:StoredConditions",
    "agentworld_client.judge:about_manifests": "agentworld_control.health_checks:check_manifests",
    "agentworld_client.judge:false": "agentworld_control.conditions:false",
    "agentworld_client.judge:have_all": "agentworld_client.status:have_all",
    "agentworld_client.judge:in_step": "agentworld_client.status:in_step",
    "agentworld_client.judge:judge": "agentworld_control.health:evaluate_health",
    "agentworld_client.judge:listing": "agentworld_client.util.text:listing",
    "agentworld_client.judge:no_such_key": "agentworld_control.health_checks:describe_unknown_keys",
    "agentworld_client.judge:one_of_each": "agentworld_control.health:merge_findings",
    "agentworld_client.judge:parse_time": "agentworld_client.util.clock:parse_time",
    "agentworld_client.judge:progress_of": "agentworld_client.status:progress_of",
    "agentworld_client.judge:split_modules": "agentworld_core.messages:split_modules",
    "agentworld_client.judge:storage_of": "agentworld_client.status:storage_of",
    "agentworld_client.judge:timestamp": "agentworld_client.util.clock:timestamp",
    "agentworld_client.kept_keys": "agentworld_control.restore.key_backup",
    "agentworld_client.kept_keys:Kept": "agentworld_control.restore.key_backup:KeyBackup",
    "agentworld_client.kept_keys:KeptKey": "agentworld_control.restore.key_backup:BackedUpKey",
    "agentworld_client.kept_keys:OpenedCopy": "agentworld_control.restore.key_backup:DecryptedBackup",
    "agentworld_client.kept_keys:as_applied": "agentworld_control.restore.key_backup:strip_to_manifest",
    "agentworld_client.kept_keys:open_copy": "agentworld_control.restore.key_backup:decrypt_backup",
    "agentworld_client.kept_keys:verify_bytes": "agentworld_core.signing:verify_bytes",
    "agentworld_client.keys:write_whole": "agentworld_client.util.files:write_atomically",
    "agentworld_client.living": "agentworld_client.mcp.player",
    "agentworld_client.living:EVERYBODY": "agentworld_client.mcp.legacy:MAX_AGENTS",
    "agentworld_client.living:KEPT": "agentworld_client.mcp.player:MAX_UNREAD_MESSAGES",
    "agentworld_client.living:LINE": "agentworld_client.mcp.quoting:VALUE_CHARACTERS",
    "agentworld_client.living:MAIL": "agentworld_client.mcp.legacy:MESSAGE_CHARACTERS",
    "agentworld_client.living:MODULES": "agentworld_client.mcp.legacy:MAX_MODULES",
    "agentworld_client.living:NEAR": "agentworld_client.mcp.player:MAX_NEARBY_AGENTS",
    "agentworld_client.living:NEWS": "agentworld_client.mcp.unread:PAGE_EVENTS",
    "agentworld_client.living:ROWS": "agentworld_client.mcp.reading:PAGE_ROWS",
    "agentworld_client.living:UNTOLD": "agentworld_client.event_text:HIDDEN_KINDS",
    "agentworld_client.living:Watch": "agentworld_client.mcp.legacy:Watch",
    "agentworld_client.living:actors_of": "agentworld_client.events:actors_of",
    "agentworld_client.living:concerned": "agentworld_client.events:concerned",
    "agentworld_client.living:in_words": "agentworld_client.event_text:format_event",
    "agentworld_client.living:is_record": "agentworld_client.mcp.transcript:is_seal_id",
    "agentworld_client.living:told": "agentworld_client.mcp.quoting:describe_event",
    "agentworld_client.mcp_server": "agentworld_client.mcp.server",
    "agentworld_client.mcp_server:Record": "agentworld_client.mcp.transcript:Transcript",
    "agentworld_client.mcp_server:Watch": "agentworld_client.mcp.legacy:Watch",
    "agentworld_client.mcp_server:actions_of": "agentworld_client.description:actions_of",
    "agentworld_client.mcp_server:is_record": "agentworld_client.mcp.transcript:is_seal_id",
    "agentworld_client.mcp_server:quoted": "agentworld_client.mcp.quoting:quoted",
    "agentworld_client.membership_driver": "agentworld_control.membership",
    "agentworld_client.membership_driver:Collector": "agentworld_control.signature_collector:SignatureCollector",
    "agentworld_client.membership_driver:Ed25519Signer": "agentworld_core.signing:Ed25519Signer",
    "agentworld_client.membership_driver:Genesis": "agentworld_core.messages:Genesis",
    "agentworld_client.membership_driver:GenesisModule": "agentworld_core.messages:GenesisModule",
    "agentworld_client.membership_driver:Home": "agentworld_control.backend:Backend",
    "agentworld_client.membership_driver:KeyEntry": "agentworld_core.messages:KeyEntry",
    "agentworld_client.membership_driver:MembershipPass": "agentworld_control.membership_result:MembershipResult",
    "agentworld_client.membership_driver:NodeStatus": "agentworld_client.status:NodeStatus",
    "agentworld_client.membership_driver:PartyCollector": (
        "agentworld_control.signature_collector:PartySignatureCollector"
    ),
    "agentworld_client.membership_driver:REFUSED_MS": "agentworld_control.membership:REFUSAL_BACKOFF_MS",
    "agentworld_client.membership_driver:Signed": "agentworld_control.backend:SignedDocuments",
    "agentworld_client.membership_driver:add_signature": "agentworld_core.signing:add_signature",
    "agentworld_client.membership_driver:draft_of_genesis": "agentworld_control.signature_collector:draft_of_genesis",
    "agentworld_client.membership_driver:drive_membership": "agentworld_control.membership:reconcile_membership",
    "agentworld_client.membership_driver:governance_names": "agentworld_control.signature_collector:governance_names",
    "agentworld_client.membership_driver:make_genesis": "agentworld_control.signature_collector:create_genesis",
    "agentworld_client.membership_driver:needs_new_key": "agentworld_control.backend:key_reuse_error",
    "agentworld_client.membership_driver:sign_for_governance": (
        "agentworld_control.signature_collector:sign_for_governance"
    ),
    "agentworld_client.membership_driver:time_of_manifest": "agentworld_control.membership:parse_manifest_time",
    "agentworld_client.membership_driver:verify_bytes": "agentworld_core.signing:verify_bytes",
    "agentworld_client.membership_driver:with_signatures": (
        "agentworld_control.signature_collector:merge_stored_signatures"
    ),
    "agentworld_client.object_store": "agentworld_client.bucket.object_store",
    "agentworld_client.object_store:ChecksumWanted": "agentworld_client.bucket.object_store:ChecksumRequired",
    "agentworld_client.object_store:MAX_LISTED": "agentworld_client.bucket.object_store:MAX_LISTED_OBJECTS",
    "agentworld_client.object_store:OTHER_OBJECTS": "agentworld_client.bucket.object_store:FOREIGN_OBJECTS_REMEDY",
    "agentworld_client.object_store:PART_BYTES": "agentworld_client.bucket.object_store:READ_CHUNK_BYTES",
    "agentworld_client.object_store:TROUBLES": "agentworld_client.bucket.object_store:ERROR_PATTERNS",
    "agentworld_client.object_store:in_folder": "agentworld_client.bucket.object_store:secrets_from_directory",
    "agentworld_client.object_store:opened": "agentworld_client.bucket.object_store:open_store",
    "agentworld_client.outcome": "agentworld_client.audit.state_summary",
    "agentworld_client.outcome:MOST_NUMBERS": "agentworld_client.audit.state_summary:MAX_NUMERIC_FIELDS",
    "agentworld_client.outcome:MOST_PARTS": "agentworld_client.audit.state_summary:MAX_PARTS",
    "agentworld_client.outcome:compare_outcomes": "agentworld_client.audit.state_summary:compare_states",
    "agentworld_client.party": "agentworld_control.party",
    "agentworld_client.party:INVITED_TO": "agentworld_control.party:MAX_INVITATION_PEERS",
    "agentworld_client.party:card_of": "agentworld_control.party:build_card",
    "agentworld_client.party:invitation_to": "agentworld_control.party:build_invitation",
    "agentworld_client.proposed": "agentworld_client.proposal_diff",
    "agentworld_client.records": "agentworld_client.mcp.transcript",
    "agentworld_client.records:Record": "agentworld_client.mcp.transcript:Transcript",
    "agentworld_client.records:is_record": "agentworld_client.mcp.transcript:is_seal_id",
    "agentworld_client.records:reason_of": "agentworld_client.util.os_errors:reason_of",
    "agentworld_client.renewal": "agentworld_control.restore.rekey",
    "agentworld_client.renewal:Copy": "agentworld_control.restore.restore_point:RestorePoint",
    "agentworld_client.renewal:Kept": "agentworld_control.restore.key_backup:KeyBackup",
    "agentworld_client.renewal:KeptKey": "agentworld_control.restore.key_backup:BackedUpKey",
    "agentworld_client.renewal:keys_to_go_on": "agentworld_control.restore.rekey:prepare_restore_keys",
    "agentworld_client.renewal:renew_validators": "agentworld_control.restore.rekey:rekey_validators",
    "agentworld_client.restored": "agentworld_control.restore.handoff",
    "agentworld_client.restored:Kept": "agentworld_control.restore.key_backup:KeyBackup",
    "agentworld_client.restored:Restored": "agentworld_control.restore.handoff:RestoreHandoff",
    "agentworld_client.restored:restored_secret": "agentworld_control.restore.handoff:handoff_secret_name",
    "agentworld_client.sentences": "agentworld_client.event_text",
    "agentworld_client.sentences:UNTOLD": "agentworld_client.event_text:HIDDEN_KINDS",
    "agentworld_client.sentences:in_words": "agentworld_client.event_text:format_event",
    "agentworld_client.signatures": "agentworld_control.signature_collector",
    "agentworld_client.signatures:Collector": "agentworld_control.signature_collector:SignatureCollector",
    "agentworld_client.signatures:Home": "agentworld_control.backend:Backend",
    "agentworld_client.signatures:PartyCollector": "agentworld_control.signature_collector:PartySignatureCollector",
    "agentworld_client.signatures:make_genesis": "agentworld_control.signature_collector:create_genesis",
    "agentworld_client.signatures:read_copies": "agentworld_control.signature_collector:read_stored_drafts",
    "agentworld_client.signatures:with_signatures": "agentworld_control.signature_collector:merge_stored_signatures",
    "agentworld_client.submit:Value": "agentworld_core.codec:Value",
    "agentworld_client.submit:remember": "agentworld_client.gateway:remember",
    "agentworld_client.submit:unanswered": "agentworld_client.gateway:unanswered",
    "agentworld_client.system_errors": "agentworld_client.util.os_errors",
    "agentworld_client.system_errors:LoopErrors": "agentworld_client.util.os_errors:LoopErrorHandler",
    "agentworld_client.system_errors:QUIET_SECONDS": "agentworld_client.util.os_errors:LOG_INTERVAL_SECONDS",
    "agentworld_client.system_errors:explained": "agentworld_client.util.os_errors:as_agentworld_error",
    "agentworld_client.system_errors:raise_open_files": "agentworld_client.util.os_errors:raise_open_file_limit",
    "agentworld_client.unsigned_copy": "agentworld_control.restore.unsigned_backup",
    "agentworld_client.unsigned_copy:Kept": "agentworld_control.restore.key_backup:KeyBackup",
    "agentworld_client.unsigned_copy:KeptKey": "agentworld_control.restore.key_backup:BackedUpKey",
    "agentworld_client.unsigned_copy:keys_named": "agentworld_control.restore.unsigned_backup:select_listed_keys",
    "agentworld_client.unsigned_copy:members_lacking": (
        "agentworld_control.restore.unsigned_backup:build_missing_manifests"
    ),
    "agentworld_client.unsigned_copy:world_named": "agentworld_control.restore.unsigned_backup:build_world_manifest",
    "agentworld_client.verifier": "agentworld_client.audit.verifier",
    "agentworld_client.verifier:written_whole": "agentworld_client.util.files:atomic_writer",
}


class MovedModules:
    """Meta path finder and loader for the old module paths in ``ALIASES``."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in ALIASES else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let the import system create the placeholder that ``exec_module`` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Import a moved module from its new path, and register it in ``sys.modules`` under its old path.

        ``module`` is the empty placeholder that the import system has created for the old path. Old names of the
        module's members are added to the real module.
        """
        old_path = module.__name__
        moved_module = importlib.import_module(ALIASES[old_path])
        # The names are set now rather than on first use, because "from old_path import *" must find them too.
        for alias, target in ALIASES.items():
            path, _, name = alias.partition(":")
            if path == old_path and name:
                setattr(moved_module, name, pkgutil.resolve_name(target))
        # The import system returns the entry of sys.modules once this method has run.
        sys.modules[old_path] = moved_module


def keep_old_names(module_path: str) -> None:
    """Keep the old names of a module's renamed or relocated members working, by giving it a ``__getattr__``.

    A module that is still at its released path calls this with ``__name__``. The old names are listed in ``ALIASES``.
    Each is resolved on first use, because its new module may import the calling module.
    """

    def resolve(name: str) -> object:
        target = ALIASES.get(f"{module_path}:{name}")
        if target is None:
            raise AttributeError(f"module {module_path!r} has no attribute {name!r}")
        return pkgutil.resolve_name(target)

    vars(sys.modules[module_path])["__getattr__"] = resolve
