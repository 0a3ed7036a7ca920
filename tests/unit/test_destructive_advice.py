"""Every message that advises deleting or overwriting data must have a test showing that the advice loses nothing."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
DESTROYS = re.compile(
    r"\b(delete|rm|reset|patch|overwrite|wipe|erase)\b|\bremove (this|the (file|folder|object|volume))\b"
    r"|--(force|fresh|discard|overwrite|votes-lost)\b|\{(FORCE_REMOVE|FORCE_REVOKE|CONTINUE_AT)\}"
)

# Maps a fragment of each such message to the file and the test that check when the message is shown.
CASES = {
    "delete pvc": (
        "operator/test_stranded_volumes.py",
        "test_deleting_a_volume_is_not_suggested_while_the_others_are_missing_blocks",
    ),
    "Do not delete its claim": (
        "operator/test_stranded_volumes.py",
        "test_deleting_the_volume_of_the_only_validator_is_never_suggested",
    ),
    "kubectl delete node": (
        "operator/test_placement.py",
        "test_validator_on_a_dead_node_gets_advice_that_keeps_the_only_copy",
    ),
    "To force the removal, annotate": (
        "operator/test_membership.py",
        "test_refused_removal_is_reported_with_a_remedy",
    ),
    "to force the removal, set the annotation": (
        "supervisor/test_desired.py",
        "test_removing_more_members_than_the_quorum_tolerates_is_refused_unless_forced",
    ),
    "aw/{world.name} {CONTINUE_AT}": (
        "operator/test_lost_blocks.py",
        "test_world_continues_from_older_blocks_only_with_the_continue_at_annotation",
    ),
    "annotation {CONTINUE_AT}": (
        "supervisor/test_reconciler.py",
        "test_lost_blocks_are_accepted_only_if_continue_at_names_the_remaining_height",
    ),
    "patch secret": (
        "operator/test_membership.py",
        "test_governance_secret_is_restored_from_its_private_key_and_a_wrong_key_is_reported",
    ),
    "then upload the file: printf": (
        "operator/test_offline_governance.py",
        "test_signatures_on_separate_copies_of_a_directory_are_merged",
    ),
    "keep a copy and delete it": (
        "operator/test_genesis_modules.py",
        "test_genesis_embeds_the_modules_and_outlives_their_config_map",
    ),
    "keep a copy of these Secrets": (
        "operator/test_restore_spec.py",
        "test_restore_is_refused_if_other_keys_were_already_generated",
    ),
    "Copy the data from the volume": (
        "operator/test_rollout.py",
        "test_only_validator_is_not_replaced_while_its_claim_is_terminating",
    ),
    "replaced when you delete": (
        "operator/test_rollout.py",
        "test_only_validator_is_not_replaced_while_its_claim_is_terminating",
    ),
    "Create it, or delete this": (
        "operator/test_world.py",
        "test_validator_without_a_world_reports_world_missing",
    ),
    "remove this object from the bucket": (
        "node/backup/test_uploader.py",
        "test_an_object_with_the_wrong_hash_is_ignored_with_a_warning",
    ),
    "with --votes-lost": (
        "node/maintenance/test_repair.py",
        "test_a_new_vote_database_is_created_only_with_votes_lost",
    ),
    "or delete data that nobody needs": (
        "core/world/modules/test_capacity.py",
        "test_governance_can_register_a_helper_and_raise_the_limit_of_a_full_world",
    ),
    "delete the link if its data is lost": (
        "node/ledger/test_resumable_startup.py",
        "test_a_link_to_a_missing_disk_stops_the_migration_before_it_deletes_anything",
    ),
    "to verify all blocks again, delete": (
        "supervisor/test_resumed_restore.py",
        "test_verification_resumes_and_a_finished_run_is_not_reused",
    ),
    "was not generated for this World. Rename or delete it": (
        "operator/test_generated_tls.py",
        "test_users_object_with_the_name_of_the_ca_is_kept_and_reported",
    ),
    "agentworld reset": (
        "cli/test_local_worlds.py",
        "test_reset_does_not_delete_the_world_of_another_project_unless_named",
    ),
}

# Fragments of messages that match the pattern but give no advice, or do not affect durable data.
HARMLESS = (
    "Cannot overwrite attribute",  # Python's own wording, about a class
    "cannot delete field",
    "failed to delete the tokens and keys",
    "the bucket refuses to overwrite",
    "would overwrite a file with other content",  # a refusal
    "the new migrations would delete",  # a finding of `debug`, which changes nothing
    "allow the credentials to overwrite",  # nodes replace only damaged objects, and only extend an index page
    "manifest at {len(self.changes.patch)}",
    "will be reset.",  # a confirmation prompt
    "which one party cannot reset",
    "List, replay and delete",  # the help of `dead-letters`
    "the dead letters to delete must be selected",
    "global variables are reset",
    "delete the history of the world that this command created",
    "--fresh to start over",  # about a scratch world, and the flag's name states its effect
    "omit --fresh",
    "delete {self._index_path} to search every block",  # the archive is complete without its index
    "the world was reset during startup",
    "delete %s %s/%s",  # the operator's log
    "failed to delete the Secret of the removed token",  # the operator's log
    "cannot delete %s",  # a migration's log, about files that it has already copied
    "failed to delete the data of node",  # the supervisor's log
    "pass it to reset(seed=...)",  # a method of an environment
    "because EKS adds the variables only when it admits a pod",  # deleting a pod leaves its volume
    "and uncordon when the new pod runs",  # likewise
    "Kubernetes would delete them again",
    "docs/operations/managing-worlds.md for how to delete the old world",
    "delete the record that contains it",  # an unreadable deployment checkpoint; the module's data is in the ledger
    "Edit it, or delete one of the two",  # deleting an AgentKey changes nothing in the ledger
    "update or delete this AgentKey",
    "delete some objects",  # a player chooses which of its own objects it no longer needs
    "delete data that is no longer needed",
    "rm {draft.file_name}",  # an outdated draft has no effect, and the changes that are still wanted get a new one
    "rm {shlex.quote(str(self.folder / UNSIGNED_DIR",  # likewise
    "patch configmap {config_map} --type merge",  # likewise
    "If another MembershipKey has replaced it, delete it",  # no membership directory lists that key any more
    "get, patch",  # the verbs of a Role
    "HTTP connections reset",  # the help of a metric
    "annotate --overwrite aw/{world.name} {ADOPT}",
)


def texts(source: ast.Module) -> Iterator[str]:
    """Yield a module's string literals except docstrings. In f-strings, values appear as ``{expression}``."""
    parts = set()
    for node in ast.walk(source):
        if isinstance(node, ast.Expr):
            parts.add(node.value)
        elif isinstance(node, ast.JoinedStr) and node not in parts:
            parts.update(node.values)
            yield "".join(
                str(part.value) if isinstance(part, ast.Constant) else f"{{{ast.unparse(part.value)}}}"
                for part in node.values
                if isinstance(part, (ast.Constant, ast.FormattedValue))
            )
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in parts:
            yield node.value


def test_every_destructive_advice_is_listed_with_a_test_or_as_harmless():
    found = [
        (path.relative_to(ROOT), text)
        for part in ("node", "operator")
        for path in sorted((ROOT / part).rglob("*.py"))
        if DESTROYS.search(source := path.read_text(encoding="utf-8"))
        for text in texts(ast.parse(source))
        if " " in text.strip() and DESTROYS.search(text)
    ]
    known = (*CASES, *HARMLESS)
    new = [f"{path}: {text}" for path, text in found if not any(part in text for part in known)]
    assert new == [], "give this advice only when it loses no data, and add the test that shows this to CASES"
    assert [part for part in known if not any(part in text for _, text in found)] == [], "no message contains these"
