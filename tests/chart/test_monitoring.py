"""The chart's Prometheus and Grafana objects are opt-in, select their targets, and query only existing metrics."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from agentworld_core.planning.topology import WORLD_LABEL, plan_world
from agentworld_node import metrics
from agentworld_operator import monitoring
from agentworld_operator.plan.pods import Image, follower_deployment, validator_pod
from tests.chart.crd import ROOT
from tests.chart.helm import CHART, NAME, of_kind, only, read
from tests.programs import promtool
from tests.unit.core.manifests.samples import world

ALERTS = CHART / "files" / "alerts.yaml"
DASHBOARD = CHART / "files" / "dashboard.json"
ON_REQUEST = ("ServiceMonitor", "PodMonitor", "PrometheusRule", "ConfigMap")
BUCKETS = [f"{name}_bucket" for name, (kind, _) in metrics.METRICS.items() if kind == "histogram"]
KNOWN = {*metrics.METRICS, *BUCKETS, *monitoring.METRICS, re.sub(r"\W", "_", WORLD_LABEL)}


def expressions() -> Iterator[tuple[str, str]]:
    """Yield each PromQL expression of the alerts and the dashboard, with the name of its alert, panel or variable."""
    for rule in read(ALERTS)["groups"][0]["rules"]:
        yield rule.get("alert") or rule["record"], rule["expr"]
    dashboard = json.loads(DASHBOARD.read_text(encoding="utf-8"))
    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            yield panel["title"], target["expr"]
    for variable in dashboard["templating"]["list"][1:]:
        yield variable["name"], variable["query"]["query"]


def test_monitoring_objects_are_disabled_by_default(render):
    assert of_kind(render(), *ON_REQUEST) == []


def test_monitoring_objects_carry_the_configured_labels(render):
    for kind in ON_REQUEST:
        labels = only(render("metrics"), kind)["metadata"]["labels"]
        assert {"release": "prometheus"}.items() <= labels.items()
    assert labels["grafana_dashboard"] == "1"


def test_service_monitor_selects_the_operator(render):
    monitor = only(render("metrics"), "ServiceMonitor")
    service = only(render("metrics"), "Service", f"{NAME}-metrics")
    assert monitor["spec"]["endpoints"][0]["port"] == service["spec"]["ports"][0]["name"]
    assert monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    # The Prometheus Operator names the job after the Service.
    (job,) = re.findall(r'job=~"(.*?)"', dict(expressions())["OperatorGone"])
    assert re.fullmatch(job, service["metadata"]["name"])


def test_pod_monitor_selects_nodes_in_the_watched_namespaces(render):
    def places(*settings: str) -> object:
        return only(render("metrics", *settings), "PodMonitor")["spec"]["namespaceSelector"]

    assert places() == {"any": True}
    assert places("watchNamespaces={agents,staging}") == {"matchNames": ["agents", "staging"]}
    spec = only(render("metrics"), "PodMonitor")["spec"]
    assert [item["key"] for item in spec["selector"]["matchExpressions"]] == spec["podTargetLabels"] == [WORLD_LABEL]


def test_pod_monitor_scrapes_each_pod_once(render):
    topology, image = plan_world(world("aurora"), [], []), Image(reference="node:1")
    validator = validator_pod(topology, topology.members[0], image, claim="data")
    for pod in (validator, follower_deployment(topology, "gateway", image)["spec"]["template"]):
        ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        targets = [
            (endpoint.get("scheme", "http"), ports[endpoint["port"]])
            for endpoint in only(render("metrics"), "PodMonitor")["spec"]["podMetricsEndpoints"]
            if endpoint["port"] in ports
        ]
        assert targets == [("https", 8081)]


def test_install_notes_warn_if_the_network_policy_blocks_prometheus(helm):
    def notes(*settings: str) -> str:
        options = [word for setting in settings for word in ("--set", setting)]
        return helm.run("install", "r", str(CHART), "--dry-run=client", *options).stdout.partition("NOTES:")[2]

    let_in = "networkPolicy.nodeMetricsFrom[0].podSelector.matchLabels.app=prometheus"
    assert "nodeMetricsFrom" not in notes()
    assert "nodeMetricsFrom" in notes("metrics.podMonitor.enabled=true")
    assert "nodeMetricsFrom" in notes("metrics.serviceMonitor.enabled=true")
    both = ("metrics.podMonitor.enabled=true", "metrics.serviceMonitor.enabled=true")
    assert "nodeMetricsFrom" not in notes(*both, let_in)


def test_alerts_and_dashboard_are_rendered_unchanged(render):
    assert only(render("metrics"), "PrometheusRule")["spec"] == read(ALERTS)
    made = only(render("metrics"), "ConfigMap")["data"]["agent-world.json"]
    assert json.loads(made) == json.loads(DASHBOARD.read_text(encoding="utf-8"))


def test_every_queried_metric_exists():
    asked = {(place, name) for place, text in expressions() for name in re.findall(r"\bagentworld_\w+", text)}
    assert {(place, name) for place, name in asked if name not in KNOWN} == set()
    assert len(asked) > 30


def test_every_recorded_series_is_defined_before_its_use():
    defined = set()
    for rule in read(ALERTS)["groups"][0]["rules"]:
        defined.add(rule.get("record"))
        assert set(re.findall(r"\bagentworld:\w+", rule["expr"])) <= defined


def test_every_alert_has_a_description_and_is_documented():
    manual = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    for rule in (rule for rule in read(ALERTS)["groups"][0]["rules"] if "alert" in rule):
        assert set(rule["annotations"]) == {"summary", "description"}
        assert rule["labels"]["severity"] in ("info", "warning", "critical")
        assert f"| `{rule['alert']}` | {rule['labels']['severity']} | {rule.get('for', '0m')} |" in manual


@pytest.mark.parametrize("cases", ["alerts_test.yaml", "alerts_hours_test.yaml"])
def test_alerts_fire_and_resolve_under_promtool(cases):
    promtool("test", "rules", str(ROOT / "tests" / "chart" / cases))


def test_dashboard_queries_are_valid_promql(tmp_path):
    asked = {place: text for place, text in expressions() if not text.startswith("label_values")}
    # Grafana fills in its variables.
    rules = [{"alert": place, "expr": text.replace("$__rate_interval", "5m")} for place, text in asked.items()]
    (tmp_path / "panels.yaml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", str(tmp_path / "panels.yaml"))


def lost(given: Any, kept: Any, place: str = "") -> Iterator[str]:
    """Yield the paths at which ``kept`` lacks or changes a value of ``given``."""
    if isinstance(given, dict) and isinstance(kept, dict):
        for key, value in given.items():
            yield from lost(value, kept.get(key), f"{place}.{key}")
    elif isinstance(given, list) and isinstance(kept, list) and len(given) == len(kept):
        for number, pair in enumerate(zip(given, kept, strict=True)):
            yield from lost(*pair, f"{place}[{number}]")
    elif given != kept:
        yield place


def test_dashboard_has_only_fields_that_grafana_knows():
    """Grafana's SDK models drop unknown fields, so a round trip through them reveals typos."""
    register_default_plugins()
    dashboard = json.loads(DASHBOARD.read_text(encoding="utf-8"))
    stat = next(panel for panel in dashboard["panels"] if panel["type"] == "stat")

    def read() -> list[str]:
        return list(lost(dashboard, json.loads(JSONEncoder().encode(Dashboard.from_json(dashboard)))))

    assert read() == []
    stat["options"]["colourMode"] = "none"
    assert read() == [f".panels[{dashboard['panels'].index(stat)}].options.colourMode"]
