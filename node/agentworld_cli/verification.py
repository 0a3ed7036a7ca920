"""Helpers for the commands that verify or replay a world's blocks on this machine."""

from __future__ import annotations

from agentworld_cli.output import console, print_pairs
from agentworld_client.audit.key_changes import KeyChange
from agentworld_client.audit.verifier import VerificationReport
from agentworld_core.signing import key_id_of
from agentworld_core.world.modules.sandbox import Sandbox

MAX_PRINTED_KEY_CHANGES = 50


def new_sandbox() -> Sandbox:
    """Create the WebAssembly sandbox in which a command checks modules or replays blocks."""
    # Imported lazily, because most commands run no module.
    from agentworld_sandbox import WasmSandbox

    return WasmSandbox.with_user_cache()


def print_verification_report(report: VerificationReport, *, pinned: bool) -> None:
    """Print the summary of a successful verification. ``pinned`` is true if the user gave the genesis hash."""
    replay = report.replayed
    checks = "hashes, links, signatures, certificates" + (", every batch replayed" if replay else "")
    print_pairs(
        "Verified and replayed" if replay else "Verified",
        [
            ("world", report.world_id),
            (
                "genesis",
                report.genesis_hash + ("" if pinned else "  (taken from the source; pin it with --genesis-hash)"),
            ),
            ("governance keys", ", ".join(report.governance_keys)),
            ("heights", f"{report.from_height} to {report.height}"),
            ("checked", checks),
            *([("engine", report.engine)] if report.engine else []),
            *([("exported with", f"{report.archive_engine}  (not signed)")] if report.archive_engine else []),
            ("actions", report.actions),
            ("directory epoch", report.epoch),
            *(
                ("new validators", f"from height {height}, authorized by governance signatures only")
                for height in report.renewals
            ),
            ("signed by", ", ".join(report.signers) or "none (no blocks were checked)"),
            (
                "state root",
                report.state_root + ("" if replay else "  (signed by a quorum; use --replay to recompute it)"),
            ),
            ("blocks", f"{report.fetched_blocks} read, {report.stored_blocks} from the store"),
        ],
    )
    changes = report.key_changes or ()
    if (omitted := len(changes) - MAX_PRINTED_KEY_CHANGES) > 0:
        console.print(f"{omitted} earlier key changes are omitted; --output json lists all")
    for change in changes[-MAX_PRINTED_KEY_CHANGES:]:
        console.print(_describe_key_change(change))


def _describe_key_change(change: KeyChange) -> str:
    result = "is banned" if change.new is None else f"has the key {key_id_of(bytes.fromhex(change.new))}"
    author = "its own key" if change.proposal is None else f"proposal {change.proposal} of the governance keys"
    return f"height {change.height}: {change.agent_id} {result}, by {author} {', '.join(change.signed_by)}"
