"""The ``agentworld revocations status`` command, which shows whether the validators agree on the revoked keys."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient
from agentworld_client.status import NodeStatus
from agentworld_node.cli.app import Answer, command, command_group
from agentworld_node.cli.local_worlds import node_url
from agentworld_node.cli.node_status import agreement
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, Node
from agentworld_node.cli.output import moment, print_pairs, print_rows

revocations_app = command_group("revocations", "See whether all validators know which keys are revoked.")


@command(revocations_app, "status")
async def revocations_status(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the revoked keys, which validators have the same list, and when the node last compared the lists.

    Every gateway runs its own comparison. Among the validators, only one at a time does.
    """
    async with GatewayClient(gateway if node is None else await node_url(node)) as client:
        said = NodeStatus.from_json(await client.status())
    found = said.reconciliation
    members = [{"node_id": item.node_id, "state": item.state, "since_ms": item.since_ms} for item in found.members]

    def for_people() -> None:
        facts: list[tuple[str, object]] = [
            ("revoked keys", ", ".join(said.revoked) or "none"),
            ("validators", agreement(found)),
            ("last comparison", moment(found.compared_ms)),
            ("next comparison", moment(found.next_ms)),
        ]
        print_pairs(f"Revocations as {said.node_id} knows them", facts)
        if members:
            rows = [[item.node_id, item.state.replace("_", " "), moment(item.since_ms)] for item in found.members]
            print_rows(["Validator", "Revocations", "Since"], rows)

    document = {
        "node_id": said.node_id,
        "revoked": list(said.revoked),
        "compared_ms": found.compared_ms,
        "next_ms": found.next_ms,
        "merged": found.merged,
        "members": members,
    }
    return Answer(document, for_people)
