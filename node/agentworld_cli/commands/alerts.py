"""The ``agentworld alerts`` commands, which show the delivery of alerts and test their sinks (destinations)."""

from __future__ import annotations

import asyncio

from agentworld_cli.alert_requests import fetch_validator_status, send_alerts_command, validator_urls
from agentworld_cli.app import FAILED, Answer, command, command_group
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, Node, NodeKey
from agentworld_cli.output import console, format_time, print_rows
from agentworld_core.alerts.commands import TEST

alerts_app = command_group("alerts", "Check alert delivery, and send a test alert.")


@command(alerts_app, "list")
async def list_alerts(node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the unresolved alerts and each validator's delivery counters.

    The counters show how many alerts were accepted, delivered, are pending, became dead letters or were dropped. An
    alert is counted once for each sink.
    """
    statuses = await asyncio.gather(*map(fetch_validator_status, await validator_urls(node, gateway)))
    document = [{"node_id": status.node_id, **status.to_json()["alerts"]} for status in statuses]

    def print_text() -> None:
        names = ("accepted", "delivered", "pending", "dead", "dropped")
        rows = [[item["node_id"], *(item[name] for name in names)] for item in document]
        print_rows(["Validator", *map(str.capitalize, names)], rows)
        raised = sorted(
            (alert.raised_ms, alert.node_id, alert.code) for status in statuses for alert in status.alerts.last
        )
        if raised:
            print_rows(["Raised", "Node", "Code"], [[format_time(raised_ms), *rest] for raised_ms, *rest in raised])
        for status in statuses:
            for sink in status.alerts.sinks:
                if sink.error:
                    console.print(f"{status.node_id} cannot reach {sink.name}: {sink.error}")

    return Answer(document, print_text)


@command(alerts_app, "test")
async def send_test_alert(key: NodeKey = None, node: Node = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Send a test alert to every sink, and show each sink's response.

    Exits with code 1 if a sink fails.
    """
    url, *_ = await validator_urls(node, gateway)
    results = (await send_alerts_command(url, key, action=TEST))["sinks"]
    rows = [[item["name"], item["error"] or "delivered"] for item in results]
    failed = any(item["error"] for item in results)
    return Answer(results, lambda: print_rows(["Sink", "Result"], rows), FAILED if failed else 0)
