"""The test that guards each background task of a node and of the operator, and a pytest plugin that proves it.

A test of a component passes even if the node never starts that component's task. Each task therefore has a *guard*: a
test of behavior that CI always runs, and that fails if the task is not started. Only the first case of a parametrized
test counts, because CI rotates the others. ``unit/test_background_tasks.py`` compares the table with the tasks that
really run. If you add a task, give it a name and a row, and check the row:

    .venv/bin/python -m tests.background_tasks NAME

The plugin runs each guard twice, in forked processes. It must pass as it is, and fail while a task that does nothing
takes the place of the real one. This reaches only the tasks of the test's own process.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

TESTS = Path(__file__).parent

_WORK = "unit/node/test_background_work.py::"
_CONNECTS = (
    "unit/node/network/test_node_connections.py::test_a_gateway_connects_to_its_validator_and_notices_when_it_freezes"
)
_COMMITS = "unit/node/api/test_server.py::TestSubmit::test_single_cbor_action_is_pooled_and_then_committed"
_RECONNECTS = _WORK + "test_a_validator_gets_the_pending_actions_as_soon_as_it_reconnects"
_DISCOVERS = _WORK + "test_gateways_that_know_only_a_validator_find_each_other"
_COMPARES = "unit/node/test_defaults.py::test_loss_of_the_comparing_validator_raises_one_lasting_alert"
_SERVES = "unit/operator/test_process.py::test_the_operator_notices_a_new_world_through_its_watches"
_RECONCILES = "unit/operator/test_process.py::test_controller_brings_a_world_to_ready_from_watch_events_and_node_polls"

NODE = {
    # Storage and the backup
    "heal-blobs": "unit/node/sync/test_blob_repair.py::test_a_missing_blob_is_fetched_after_a_failed_read",
    "locate-blobs": _WORK + "test_a_node_that_cannot_repair_a_block_no_longer_counts_as_checked",
    "check-blobs": "unit/node/sync/test_blob_repair.py::test_a_node_that_lost_its_blobs_recovers_them_from_peers",
    "bucket": "unit/node/test_defaults.py::test_backup_meets_its_recovery_point_and_reports_an_outage",
    "bucket-ownership": _WORK + "test_a_restored_world_gets_its_backup_after_three_minutes",
    "prune": "unit/node/backup/test_pruning.py::test_the_only_node_serves_pruned_history",
    "old-snapshots": (
        "unit/node/sync/test_old_snapshots.py::test_upgraded_node_computes_the_old_snapshots_in_the_background"
    ),
    "event-index": "unit/node/ledger/test_row_index.py::test_an_old_directory_gets_its_index_in_the_background",
    "disk": _WORK + "test_a_growing_node_reports_when_it_will_be_full",
    "watch-ledger": (
        "unit/node/test_node.py::TestShutdown::test_leader_with_a_failed_disk_releases_the_lease_immediately"
    ),
    "watch-files": "unit/node/test_node.py::TestShutdown::test_node_stops_when_its_supervisor_has_exited",
    # Peers
    "accept": _CONNECTS,
    "dial": _CONNECTS,
    "check-streams": _CONNECTS,
    "follow-libp2p": "integration/network/test_tls_gossip.py::test_toggling_libp2p_keeps_the_tls_streams_open",
    "instance": (
        "unit/node/network/test_node_connections.py::"
        "test_a_restored_party_becomes_ready_once_it_has_searched_for_its_original"
    ),
    "provide": _DISCOVERS,
    "find-peers": _DISCOVERS,
    "admit-peers": "unit/node/sync/test_genesis_check.py::test_a_genesis_mismatch_is_reported_and_repaired",
    "announce-head": "unit/node/sync/test_presence.py::test_the_status_tracks_members_starting_before_the_first_block",
    "fetch-blocks": (
        "unit/node/sync/test_state_sync.py::test_a_new_gateway_starts_from_the_newest_snapshot_and_follows_the_chain"
    ),
    "history": "unit/node/sync/test_backfill.py::test_a_new_storage_node_backfills_the_whole_history",
    "measure-clocks": "unit/node/sync/test_clocks.py::test_a_node_whose_clock_is_behind_reports_it_and_accepts_actions",
    "availability": _WORK + "test_a_gateway_that_no_probe_asks_notices_an_outage",
    "reconcile-consensus.evidence": _WORK + "test_a_node_gets_the_evidence_that_was_found_in_its_absence",
    # Actions
    "actions-from-clients": "unit/node/test_agents.py::test_agent_gets_receipts_and_errors_for_its_actions",
    "actions-from-gossip": "unit/node/test_multi_node.py::test_four_validators_and_a_gateway_commit_and_agree",
    "gossip-actions": _RECONNECTS,
    "watch-links": _RECONNECTS,
    "repeat-actions": _WORK + "test_an_action_that_a_validator_has_dropped_is_repeated",
    "deferred-actions": (
        "unit/node/consensus/test_busy_world.py::test_followers_admit_deferred_actions_once_the_world_is_no_longer_busy"
    ),
    "take-up-waiting": (
        "unit/node/gateway/test_mempool_restart.py::test_actions_pending_at_shutdown_are_committed_after_a_restart"
    ),
    "hold": _WORK + "test_an_action_that_waits_in_a_pause_is_committed_when_the_world_resumes",
    "precompile": (
        "unit/node/ledger/test_precompiler.py::test_a_gateway_compiles_published_code_and_survives_invalid_code"
    ),
    # Consensus
    "consensus": _COMMITS,
    "store-votes": _COMMITS,
    "recover-votes": "unit/node/test_lost_votes.py::test_restart_after_a_completed_recovery_needs_only_a_quorum",
    "lease": (
        "unit/node/lease/test_handover.py::test_any_node_accepts_a_transfer_request_and_commits_continue_immediately"
    ),
    "lease-watch": _WORK + "test_a_node_learns_of_a_new_leader_sooner_than_by_polling",
    "step-down": "unit/node/consensus/test_omissions.py::test_a_leader_that_keeps_failing_hands_over_the_lease",
    "disputes": "unit/node/consensus/test_omissions.py::test_an_action_that_raises_is_set_aside_with_its_successor",
    "failed-actions": (
        "unit/node/consensus/test_omissions.py::test_followers_confirm_a_failing_action_without_waiting_for_their_turn"
    ),
    "execution-reports": (
        "simulation/nodes/test_disputes.py::test_only_disputed_work_is_left_out_and_the_rest_is_committed_in_time"
    ),
    "progress": "unit/node/sync/test_link_monitor.py::test_a_distant_leader_is_reported_until_its_link_recovers",
    # Membership
    "repeat-membership": _WORK + "test_a_directory_that_reached_no_validator_is_repeated",
    "restored-revocations": _WORK + "test_a_restored_node_fetches_many_revocations_from_the_bucket",
    "reconcile": (
        "unit/node/membership/test_revocation_sync.py::"
        "test_a_node_is_not_ready_until_it_has_compared_revocations_with_a_quorum"
    ),
    "reconcile-membership.reconcile": _WORK + "test_a_validator_fetches_the_checkpoints_whose_gossip_it_has_missed",
    "compare-members": _COMPARES,
    "reconcile-lease": _COMPARES,
    "audit-log": "unit/node/test_audit_logging.py::test_every_node_logs_directories_and_revocations_with_their_signer",
    # Alerts
    "alerts": "unit/node/alerts/test_findings.py::test_diverged_revocations_are_reported_by_one_node_and_resolved",
    "alerts-reminder": _WORK + "test_alertmanager_is_reminded_of_a_lasting_problem_every_minute",
    "replay": "unit/node/alerts/test_service.py::test_node_without_a_coordinator_redelivers_on_its_own_schedule",
    "replay-lease": _WORK + "test_a_node_takes_the_free_replay_lease_and_redelivers_dead_letters",
    # The HTTP server
    "Subscribers.deliver_blocks": (
        "unit/node/api/test_server.py::TestEventStream::test_stream_starts_at_the_next_block_by_default"
    ),
    "Subscribers.trigger_keepalives": _WORK + "test_the_stream_of_an_idle_world_gets_keep_alives",
    "StalledReaderMonitor.watch": (
        "unit/node/api/test_stalled_readers.py::test_stalled_reader_is_disconnected_and_a_slow_reader_is_not"
    ),
    "StallMonitor.watch": "unit/node/sync/test_availability.py::test_an_open_stream_leaves_a_validator_that_is_cut_off",
    "ActionSockets.check_deadlines": (
        "unit/node/api/test_action_socket.py::TestResources::"
        "test_an_idle_socket_is_closed_and_freed_without_the_garbage_collector"
    ),
    "Guard.end_revoked_requests": (
        "unit/node/api/test_submission.py::TestAccess::test_a_revocation_ends_a_wait_and_other_changes_do_not"
    ),
    "Guard.fetch_issuer_keys": _WORK + "test_a_node_fetches_the_keys_of_the_players_issuer",
}

# These run in trio, and are named after their functions.
LIBP2P = {
    "_raise_on_exit": (
        "integration/network/test_hostile_peers.py::test_failed_libp2p_host_restarts_with_its_subscriptions_and_peers"
    ),
    "_clean_up_forever": (
        "integration/network/test_hostile_peers.py::"
        "test_provider_records_from_peers_are_bounded_on_a_node_that_provides_nothing"
    ),
    "_subscribe_forever": (
        "integration/network/test_libp2p_gossip.py::test_messages_are_relayed_to_peers_not_connected_to_the_author"
    ),
    "announce_forever": (
        "integration/network/test_libp2p_gossip.py::test_messages_are_relayed_to_peers_not_connected_to_the_author"
    ),
}

OPERATOR = {
    "watches": _SERVES,
    "controller": _SERVES,
    "leadership": _RECONCILES,
    "worlds": _RECONCILES,
    "lists": _RECONCILES,
    "election": (
        "unit/operator/test_leadership.py::test_only_one_of_two_controllers_reconciles_and_the_other_takes_over"
    ),
    "polls": (
        "unit/operator/test_fleet.py::"
        "test_new_blocks_are_published_without_a_reconcile_but_a_change_of_health_causes_one"
    ),
    "modules": (
        "unit/operator/test_modules.py::test_the_controller_notices_an_edit_of_the_source_and_reads_nothing_until_then"
    ),
    "agent-keys": "unit/operator/test_agent_keys.py::test_settled_keys_are_checked_only_after_an_edit_or_at_a_resync",
    "limits": "unit/operator/test_limits.py::test_the_world_reports_each_step_and_a_new_operator_continues",
    "watch-children": "unit/operator/test_fleet.py::test_changes_during_a_gap_in_the_watches_are_found",
    "watch-references": (
        "unit/operator/test_fleet.py::test_a_referenced_secret_is_followed_and_an_unrelated_one_is_not_kept"
    ),
    "watch-leases": "unit/operator/test_lost_triggers.py::test_a_takeover_during_a_late_renewal_is_noticed_afterwards",
}

GUARDS = NODE | LIBP2P | OPERATOR

PATIENCE_SECONDS, PATIENCE_FACTOR = 10, 5
"""A guard in real time would wait minutes for a missing task. It has failed after this margin over its normal time."""


def suppress_task(name: str) -> None:
    """Replace the tasks of this name with tasks that wait forever, for the rest of the process's life."""

    def wrap(create_task: Callable[..., asyncio.Task[Any]]) -> Callable[..., asyncio.Task[Any]]:
        def create_unless_suppressed(*arguments: Any, **options: Any) -> asyncio.Task[Any]:
            *group, coroutine = arguments
            if options.get("name") == name:
                coroutine.close()
                coroutine = asyncio.Event().wait()
            return create_task(*group, coroutine, **options)

        return create_unless_suppressed

    if name not in LIBP2P:
        asyncio.create_task = wrap(asyncio.create_task)
        asyncio.TaskGroup.create_task = wrap(asyncio.TaskGroup.create_task)
        return

    import trio  # only the tests of libp2p need it

    def start_unless_suppressed(nursery: trio.Nursery, function: Any, *arguments: Any, **options: Any) -> None:
        if getattr(function, "__name__", "") != name:
            start_soon(nursery, function, *arguments, **options)

    start_soon, trio.Nursery.start_soon = trio.Nursery.start_soon, start_unless_suppressed


class GuardCheck:
    """A plugin that checks the guards of these tasks, instead of running the collected tests."""

    def __init__(self, tasks: list[str]):
        self._tasks = tasks

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """End a forked process as soon as its test has a result."""
        if not report.passed:
            os._exit(1 if report.failed else 2)
        if report.when == "teardown":
            os._exit(0)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        normal_seconds: dict[pytest.Item, float | None] = {}
        for task in self._tasks:
            item = next(item for item in session.items if item.nodeid.partition("[")[0] == f"tests/{GUARDS[task]}")
            if item not in normal_seconds:
                normal_seconds[item] = _time_if_passing(item)
            problem = _find_problem(task, item, normal_seconds[item])
            sys.stdout.write(f"{task}: {problem or 'guarded'}\n")
            session.testsfailed += bool(problem)
        return True


def _time_if_passing(item: pytest.Item) -> float | None:
    started_at = time.monotonic()
    code = _run_forked(item)
    return time.monotonic() - started_at if code == 0 else None


def _find_problem(task: str, item: pytest.Item, normal_seconds: float | None) -> str | None:
    if item.get_closest_marker("long"):
        return f"CI does not run {item.nodeid}"
    if normal_seconds is None:
        return f"{item.nodeid} does not pass even with the task"
    code = _run_forked(item, without=task, seconds=PATIENCE_SECONDS + PATIENCE_FACTOR * normal_seconds)
    return None if code in (1, -signal.SIGKILL) else f"{item.nodeid} does not fail without the task"


def _run_forked(item: pytest.Item, *, without: str = "", seconds: float = 300) -> int:
    """Run a test in a child process, which is killed after ``seconds``, and return the exit code."""
    sys.stdout.flush()
    if not (child := os.fork()):
        try:
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            if without:
                suppress_task(without)
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
        finally:
            os._exit(3)
    deadline = time.monotonic() + seconds
    while not (result := os.waitpid(child, os.WNOHANG))[0]:
        if time.monotonic() > deadline:
            os.kill(child, signal.SIGKILL)
        time.sleep(0.02)
    return os.waitstatus_to_exitcode(result[1])


if __name__ == "__main__":
    chosen = sys.argv[1:] or [*GUARDS]
    guards = {f"{TESTS}/{GUARDS[task]}" for task in chosen}
    with tempfile.TemporaryDirectory() as folder:  # the forked processes end without cleaning up
        options = ["-q", "--capture=no", f"--basetemp={folder}/tests", "--no-summary", "-p", "no:cacheprovider"]
        sys.exit(pytest.main([*options, *sorted(guards)], [GuardCheck(chosen)]))
