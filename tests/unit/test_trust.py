"""docs/trust.md is true: for each row that says who can do what, tests that try it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

TESTS = {
    "Holders of governance keys": (
        "unit/core/membership/test_authority.py::test_a_stolen_governance_key_below_the_threshold_changes_and_revokes_nothing",
        "unit/core/membership/test_directory.py::test_a_successor_signed_by_governance_is_accepted",
        "unit/core/ledger/test_renewal.py::test_governance_has_to_sign",
        "integration/test_restore.py::test_governance_brings_in_new_validators_where_all_keys_are_lost",
    ),
    "The operator": (
        "chart/test_chart_security.py::test_the_operator_holds_exactly",
        "chart/test_chart_security.py::test_with_namespaces_the_operator_has_no_right_outside",
    ),
    "Whoever reads Secrets": (
        "unit/operator/test_offline_governance.py::test_a_stolen_key_alone_changes_nothing_and_neither_do_parts_of_other_documents",
        "integration/node/test_hostile.py::test_a_member_that_votes_twice_leaves_evidence_on_every_node",
    ),
    "Whoever writes ConfigMaps": ("unit/operator/test_membership.py::test_whoever_writes_config_maps_revokes_no_key",),
    "A validator": (
        "unit/core/consensus/test_schedule.py::test_a_writer_that_proposes_nothing_does_not_stop_the_world",
        "unit/operator/test_world.py::test_evidence_of_two_votes_is_shown_and_told_once",
        "unit/operator/test_bucket_writers.py::test_a_signature_of_a_validator_is_none_of_governance",
    ),
    "A third of the votes or more": (
        "unit/core/consensus/test_quorum_table.py::test_of_one_to_seven_validators_so_many_decide_and_so_many_refusals_are_borne",
        "unit/client/test_divergence.py::test_a_fork_that_a_quorum_has_signed_twice_is_right_twice",
    ),
    "More than two thirds of the votes": (
        "unit/node/cli/test_auditing.py::test_a_wrong_result_is_found_by_replay_alone_and_names_the_action",
    ),
    "A gateway": (
        "unit/node/maintenance/test_repair.py::test_a_gateway_gives_what_it_has_and_its_lies_are_refused",
        "unit/client/test_verifier.py::test_whatever_is_tampered_with_the_height_is_named",
    ),
    "An observer": ("unit/client/test_inspector.py::test_a_lie_is_refused",),
    "Whoever reaches a gateway or observer": (
        "unit/node/test_observer.py::test_an_observer_follows_and_says_where_actions_go",
    ),
    "The bucket": (
        "unit/operator/test_bucket_writers.py::test_a_forged_generation_of_the_governance_key_never_governs",
        "unit/operator/test_bucket_writers.py::test_a_forged_validator_does_not_join",
        "unit/operator/test_bucket_writers.py::test_a_forged_world_does_not_count",
        "unit/operator/test_bucket_writers.py::test_unsigned_revocations_are_ignored_and_named",
        "unit/operator/test_bucket_writers.py::test_another_world_of_the_same_name_is_taken_only_without_the_hash",
    ),
    "Holders of a key of `spec.backup`": (
        "unit/client/test_kept_keys.py::test_whoever_is_named_opens_what_was_kept",
        "unit/operator/test_restore_spec.py::test_a_world_comes_back_from_its_own_bucket",
    ),
    "Whoever writes Leases": (
        "unit/operator/test_transfer.py::test_a_stranger_in_the_lease_is_named_and_is_no_writer",
        "e2e/test_faults.py::test_a_lease_edited_by_hand_is_explained_and_mended",
    ),
    "Whoever creates Worlds": (
        "chart/test_chart_security.py::test_the_operator_has_a_network_policy_both_ways",
        "unit/operator/test_sinks.py::test_validators_get_the_key_of_the_object_store_and_reach_it",
    ),
    # What the operator believes of a node
    "membership directories, revocations, proofs of two votes": (
        "unit/membership/test_stories.py::test_a_revocation_that_governance_gave_to_one_node_reaches_all_and_no_node_is_believed",
        "unit/core/consensus/test_proofs.py::test_a_forged_proof_is_no_proof",
    ),
    "whether it is up to date, votes, knows a key, or holds all blocks": (
        "unit/operator/test_membership.py::test_a_node_that_signs_is_believed_nothing_that_is_not_signed",
    ),
}


def test_each_row_has_tests() -> None:
    text = (ROOT / "docs/trust.md").read_text(encoding="utf-8")
    rows = [line.split(" | ")[0].removeprefix("| ") for line in text.splitlines() if line.startswith("| ")]
    first = [re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", row) for row in rows if row not in ("who", "from a node")]
    names = [row.split("**")[1] if row.startswith("**") else row for row in first]
    assert names == list(TESTS)


NEVER = (
    "test_no_home_makes_a_key_or_an_identity_for_a_validator_that_it_does_not_run",
    "test_silence_in_a_manifest_removes_nobody_elses_validator",
    "test_no_party_reaches_a_quorum_or_the_threshold",
    "test_no_private_key_leaves_its_home",
    "test_no_home_joins_under_another_genesis_than_it_was_given",
    "test_no_world_that_one_party_founded_passes_for_nobodys",
    "test_no_lease_of_a_home_counts_in_a_shared_world",
)


def test_each_thing_that_is_never_possible_has_a_test() -> None:
    listed = (ROOT / "docs/trust.md").read_text(encoding="utf-8").partition("Never possible:")[2]
    tests = (ROOT / "tests/unit/membership/test_parties.py").read_text(encoding="utf-8")
    assert len(re.findall(r"^\d+\. ", listed, re.MULTILINE)) == len(NEVER)
    assert all(f"def {name}(" in tests for name in NEVER)


@pytest.mark.parametrize("name", [name for names in TESTS.values() for name in names])
def test_it_is_there(name: str) -> None:
    file, _, function = name.partition("::")
    assert f"def {function}(" in (ROOT / "tests" / file).read_text(encoding="utf-8")
