"""Generate the tables of docs/reference/metrics.md."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import yaml

from agentworld_node import metrics
from agentworld_operator import monitoring
from reference.markdown import table
from wirespec.files import ROOT

_ALERTS = ROOT / "charts/agent-world/files/alerts.yaml"


def sections() -> dict[str, str]:
    """Return the Markdown of each generated section by section name."""
    return {
        "node metrics": _metric_table(metrics.METRICS),
        "operator metrics": _metric_table(monitoring.METRICS),
        "alerting rules": _alert_table(),
    }


def _metric_table(definitions: Mapping[str, tuple[Any, ...]]) -> str:
    """Return a table of metrics. Exit unless the counters, and only they, have the suffix ``_total``."""
    if misnamed := [name for name, (kind, *_) in definitions.items() if name.endswith("_total") != (kind == "counter")]:
        raise SystemExit(f"only the names of counters must end with _total, but these break that rule: {misnamed}")
    rows = ((f"`{name}`", kind, help_text) for name, (kind, help_text, *_) in definitions.items())
    return table(("Metric", "Type", "Description"), rows)


def _alert_table() -> str:
    """Return a table of the chart's Prometheus alerting rules."""
    groups = yaml.safe_load(_ALERTS.read_text(encoding="utf-8"))["groups"]
    rows = [
        (f"`{rule['alert']}`", rule["labels"]["severity"], rule.get("for", "0m"), _summarize(rule))
        for group in groups
        for rule in group["rules"]
        if "alert" in rule
    ]
    return table(("Alert", "Severity", "For", "Summary"), rows)


def _summarize(rule: Mapping[str, Any]) -> str:
    """Return the summary of an alerting rule, with an ellipsis in place of each label and value."""
    return re.sub(r"\{\{.*?\}\}(/\{\{.*?\}\})?", "…", rule["annotations"]["summary"])
