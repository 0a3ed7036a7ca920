"""The ``agentworld consensus status`` command, which shows a node's view of the current consensus round."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.markup import escape

from agentworld_client.gateway import GatewayClient
from agentworld_core.consensus.status import IDLE
from agentworld_node.cli.app import Answer, command, command_group
from agentworld_node.cli.local_worlds import node_url
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, Node
from agentworld_node.cli.output import console, print_pairs, print_rows

ANSWER_SECONDS = 5.0

consensus_app = command_group("consensus", "See how the next block is decided.")


@command(consensus_app, "status")
async def consensus_status(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the consensus state for the next block: round, votes, missing validators, lease and any stall reason.

    Each node reports its own view. A node that does not vote shows the votes that it has received.
    """
    url = gateway if node is None else await node_url(node)
    # A running node responds immediately. We do not retry, so that a user who is debugging a stall does not wait.
    async with GatewayClient(url, patience=0, request_timeout=ANSWER_SECONDS) as client:
        found = await client.consensus()
    return Answer(found, lambda: _print(found))


def _print(found: Mapping[str, Any]) -> None:
    verdict = found["verdict"]
    idle = verdict["state"] == IDLE
    if verdict["stalled"]:
        style, word = "red", "stalled"
    elif idle:
        style, word = "green", "ok"
    else:
        style, word = "yellow", "deciding"
    waited = f" (for {seconds(verdict['waited_ms'])})" if verdict["waited_ms"] and not idle else ""
    console.print(f"[{style}]{word}[/] {escape(verdict['message'])}{waited}")
    print_pairs(f"World {found['world_id']} as {found['node_id']} sees it", _facts(found))
    if found["validators"]:
        rows = [_row(item) for item in found["validators"]]
        print_rows(["Validator", "Weight", "In touch", "Prevote", "Precommit"], rows)
    if not found["votes"]:
        others = ", ".join(item["validator_id"] for item in found["validators"])
        console.print(f"{found['node_id']} does not vote; what a validator sees, it says itself: {others}")


def seconds(milliseconds: int | None) -> str:
    """Format a duration in seconds, or return a dash if it is None."""
    return "-" if milliseconds is None else f"{milliseconds / 1000:.1f} s"


def _facts(found: Mapping[str, Any]) -> list[tuple[str, object]]:
    """Return the labels and values that describe the chain head, the lease and the current round."""
    head = found["head"]
    since = "before this node started" if head["since_ms"] is None else f"{seconds(head['since_ms'])} ago"
    facts: list[tuple[str, object]] = [
        ("head", f"{head['height']}, committed {since}" if head["height"] else "none yet")
    ]
    facts.append(("waiting actions", found["pool"]["actions"]))
    in_turn = "none: the validators propose in turn"
    facts.append(("writer lease", in_turn if found.get("leaseless") else _lease(found["lease"])))
    if found["height"] is None or found["verdict"]["state"] == IDLE:  # No round is in progress.
        return facts
    round_, quorum = found["round"], found["quorum"]
    step = "" if found["step"] is None else f", step {found['step']}"
    facts += [
        ("deciding height", f"{found['height']} (epoch {found['epoch']})"),
        ("round", f"term {round_['term']}, attempt {round_['attempt']}{step}"),
        ("proposer", _proposer(found)),
        ("proposal", found["proposal"]),
        ("quorum", f"{quorum['needed']} of {quorum['total']}"),
        ("prevotes", _tally(quorum["prevotes"], found["missing"]["prevotes"])),
        ("precommits", _tally(quorum["precommits"], found["missing"]["precommits"])),
    ]
    for name in ("locked", "valid"):
        if (place := found[name]) is not None:
            since = f"term {place['term']}, attempt {place['attempt']}"
            facts.append((name, f"{place['block_hash'] or '-'} since {since}"))
    return facts


def _proposer(found: Mapping[str, Any]) -> str:
    if found["proposer"] is None:
        return "not known here"
    if found["may_propose"] != found["proposer"]:
        return f"{found['proposer']} (its lease is over)"
    return f"{found['proposer']}{' (the validators propose in turn)' if found['in_turn'] else ''}"


def _lease(lease: Mapping[str, Any] | None) -> str:
    if lease is None:
        return "not seen by this node"
    silent = "" if lease["store_answers"] else "; its store does not answer"
    if lease["holder"] is None:
        return f"nobody for {seconds(lease['unchanged_ms'])} (term {lease['term']}){silent}"
    left = f"{seconds(lease['expires_in_ms'])} left unless renewed"
    return f"{lease['holder']} (term {lease['term']}) for {seconds(lease['unchanged_ms'])}, {left}{silent}"


def _tally(weight: int, missing: list[str]) -> str:
    return f"{weight}" + (f", missing: {', '.join(missing)}" if missing else "")


def _row(item: Mapping[str, Any]) -> list[object]:
    touch = "yes" if item["in_touch"] else "no"
    return [item["validator_id"], item["weight"], touch, _vote(item["prevote"]), _vote(item["precommit"])]


def _vote(vote: Mapping[str, Any] | None) -> str:
    if vote is None:
        return "-"
    return "for none" if vote["block_hash"] is None else str(vote["block_hash"])
