"""The ``agentworld alerts`` commands, which show the delivery of alerts and test their sinks (destinations)."""

from __future__ import annotations

import asyncio

from agentworld_core.alerts.commands import TEST
from agentworld_node.cli.alert_requests import fetch_validator_status, send_alerts_command, validator_urls
from agentworld_node.cli.app import FAILED, Answer, command, command_group
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, Node, NodeKey
from agentworld_node.cli.output import console, moment, print_rows

alerts_app = command_group("alerts", "See whether alerts arrive, and test where they go.")


@command(alerts_app, "list")
async def list_alerts(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the unresolved alerts and each validator's delivery counters.

    The counters show how many alerts were accepted, delivered, are pending, became dead letters or were dropped. An
    alert is counted once for each sink.
    """
    found = await asyncio.gather(*map(fetch_validator_status, await validator_urls(node, gateway)))
    document = [{"node_id": said.node_id, **said.to_json()["alerts"]} for said in found]

    def for_people() -> None:
        names = ("accepted", "delivered", "pending", "dead", "dropped")
        rows = [[item["node_id"], *(item[name] for name in names)] for item in document]
        print_rows(["Validator", *map(str.capitalize, names)], rows)
        raised = sorted((last.raised_ms, last.node_id, last.code) for said in found for last in said.alerts.last)
        if raised:
            print_rows(["Raised", "About", "Code"], [[moment(when), *rest] for when, *rest in raised])
        for said in found:
            for sink in said.alerts.sinks:
                if sink.error:
                    console.print(f"{said.node_id} cannot reach {sink.name}: {sink.error}", markup=False)

    return Answer(document, for_people)


@command(alerts_app, "test")
async def try_sinks(key: NodeKey = None, node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Send a test alert to every sink, and show each sink's response.

    Exits with code 1 if a sink fails.
    """
    url, *_ = await validator_urls(node, gateway)
    answers = (await send_alerts_command(url, key, action=TEST))["sinks"]
    rows = [[item["name"], item["error"] or "took it"] for item in answers]
    failed = any(item["error"] for item in answers)
    return Answer(answers, lambda: print_rows(["Sink", "Answer"], rows), FAILED if failed else 0)
