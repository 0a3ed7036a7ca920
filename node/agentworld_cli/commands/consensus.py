"""The ``agentworld consensus status`` command, which shows a node's view of the current consensus round."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.local_worlds import node_url
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, Node
from agentworld_cli.output import console, labeled, print_pairs, print_rows
from agentworld_client.gateway import GatewayClient
from agentworld_core.consensus.status import IDLE

REQUEST_TIMEOUT_SECONDS = 5.0

consensus_app = command_group("consensus", "Show the state of the current consensus round.")


@command(consensus_app, "status")
async def consensus_status(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the consensus state for the next block: round, votes, missing validators, lease and any stall reason.

    Each node reports its own view. A node that does not vote shows the votes that it has received.
    """
    url = gateway if node is None else await node_url(node)
    # A running node responds immediately. We do not retry, so that a user who is debugging a stall does not wait.
    async with GatewayClient(url, patience=0, request_timeout=REQUEST_TIMEOUT_SECONDS) as client:
        status = await client.consensus()
    return Answer(status, lambda: _print_status(status))


def _print_status(status: Mapping[str, Any]) -> None:
    verdict = status["verdict"]
    idle = verdict["state"] == IDLE
    if verdict["stalled"]:
        style, label = "red", "stalled"
    elif idle:
        style, label = "green", "ok"
    else:
        style, label = "yellow", "deciding"
    waited = f" (for {_format_seconds(verdict['waited_ms'])})" if verdict["waited_ms"] and not idle else ""
    console.print(labeled(label, style, f"{verdict['message']}{waited}"))
    print_pairs(f"World {status['world_id']}, as seen by {status['node_id']}", _status_pairs(status))
    if status["validators"]:
        rows = [_validator_row(item) for item in status["validators"]]
        print_rows(["Validator", "Weight", "Reachable", "Prevote", "Precommit"], rows)
    if not status["votes"]:
        validator_ids = ", ".join(item["validator_id"] for item in status["validators"])
        console.print(
            f"{status['node_id']} does not vote; for a validator's own view, query it directly: {validator_ids}"
        )


def _format_seconds(milliseconds: int | None) -> str:
    """Format a duration in seconds, or return a dash if it is None."""
    return "-" if milliseconds is None else f"{milliseconds / 1000:.1f} s"


def _status_pairs(status: Mapping[str, Any]) -> list[tuple[str, object]]:
    """Return the labels and values that describe the chain head, the lease and the current round."""
    head = status["head"]
    since = "before this node started" if head["since_ms"] is None else f"{_format_seconds(head['since_ms'])} ago"
    pairs: list[tuple[str, object]] = [
        ("head", f"{head['height']}, committed {since}" if head["height"] else "none yet")
    ]
    pairs.append(("pending actions", status["pool"]["actions"]))
    in_turn = "none (the validators take turns proposing)"
    pairs.append(("leader lease", in_turn if status.get("leaseless") else _describe_lease(status["lease"])))
    if status["height"] is None or status["verdict"]["state"] == IDLE:  # No round is in progress.
        return pairs
    round_, quorum = status["round"], status["quorum"]
    step = "" if status["step"] is None else f", step {status['step']}"
    pairs += [
        ("deciding height", f"{status['height']} (epoch {status['epoch']})"),
        ("round", f"term {round_['term']}, attempt {round_['attempt']}{step}"),
        ("proposer", _describe_proposer(status)),
        ("proposal", status["proposal"]),
        ("quorum", f"{quorum['needed']} of {quorum['total']}"),
        ("prevotes", _format_tally(quorum["prevotes"], status["missing"]["prevotes"])),
        ("precommits", _format_tally(quorum["precommits"], status["missing"]["precommits"])),
    ]
    for name in ("locked", "valid"):
        if (block_round := status[name]) is not None:
            since = f"term {block_round['term']}, attempt {block_round['attempt']}"
            pairs.append((name, f"{block_round['block_hash'] or '-'} since {since}"))
    return pairs


def _describe_proposer(status: Mapping[str, Any]) -> str:
    if status["proposer"] is None:
        return "unknown to this node"
    if status["may_propose"] != status["proposer"]:
        return f"{status['proposer']} (its lease has expired)"
    return f"{status['proposer']}{' (the validators take turns proposing)' if status['in_turn'] else ''}"


def _describe_lease(lease: Mapping[str, Any] | None) -> str:
    if lease is None:
        return "not seen by this node"
    store_note = "" if lease["store_answers"] else "; the lease store is not responding"
    if lease["holder"] is None:
        return f"no leader for {_format_seconds(lease['unchanged_ms'])} (term {lease['term']}){store_note}"
    remaining = f"{_format_seconds(lease['expires_in_ms'])} left unless renewed"
    duration = _format_seconds(lease["unchanged_ms"])
    return f"{lease['holder']} (term {lease['term']}) for {duration}, {remaining}{store_note}"


def _format_tally(weight: int, missing: list[str]) -> str:
    return f"{weight}" + (f", missing: {', '.join(missing)}" if missing else "")


def _validator_row(validator: Mapping[str, Any]) -> list[object]:
    in_touch = "yes" if validator["in_touch"] else "no"
    return [
        validator["validator_id"],
        validator["weight"],
        in_touch,
        _format_vote(validator["prevote"]),
        _format_vote(validator["precommit"]),
    ]


def _format_vote(vote: Mapping[str, Any] | None) -> str:
    if vote is None:
        return "-"
    return "no block" if vote["block_hash"] is None else str(vote["block_hash"])
