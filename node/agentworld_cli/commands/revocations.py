"""The ``agentworld revocations status`` command, which shows whether the validators agree on the revoked keys."""

from __future__ import annotations

from dataclasses import replace

from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.local_worlds import node_url
from agentworld_cli.node_status import describe_revocation_sync
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, Node
from agentworld_cli.output import format_time, print_pairs, print_rows
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import NodeStatus

revocations_app = command_group("revocations", "Check that all validators agree on the revoked keys.")


@command(revocations_app, "status")
async def revocations_status(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the revoked keys, which validators have the same list, and when the node last compared the lists.

    Every gateway runs its own comparison. Among the validators, only one at a time does.
    """
    async with GatewayClient(gateway if node is None else await node_url(node)) as client:
        status = NodeStatus.from_json(await client.status())
        if status.revoked_count > len(status.revoked):
            status = replace(status, revoked=tuple(item.key_id for item in (await client.revocations()).statements))
    reconciliation = status.reconciliation
    members = [
        {"node_id": item.node_id, "state": item.state, "since_ms": item.since_ms} for item in reconciliation.members
    ]

    def print_text() -> None:
        pairs: list[tuple[str, object]] = [
            ("revoked keys", ", ".join(status.revoked) or "none"),
            ("validators", describe_revocation_sync(reconciliation)),
            ("last comparison", format_time(reconciliation.compared_ms)),
            ("next comparison", format_time(reconciliation.next_ms)),
        ]
        print_pairs(f"Revocations, as seen by {status.node_id}", pairs)
        if members:
            rows = [
                [item.node_id, item.state.replace("_", " "), format_time(item.since_ms)]
                for item in reconciliation.members
            ]
            print_rows(["Validator", "Revocations", "Since"], rows)

    document = {
        "node_id": status.node_id,
        "revoked": list(status.revoked),
        "compared_ms": reconciliation.compared_ms,
        "next_ms": reconciliation.next_ms,
        "merged": reconciliation.merged,
        "members": members,
    }
    return Answer(document, print_text)
