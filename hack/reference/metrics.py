"""Generate the tables of docs/reference/metrics.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_node import metrics
from agentworld_operator import monitoring
from reference.markdown import table


def sections() -> dict[str, str]:
    """Return the Markdown of each generated section by section name."""
    return {"node metrics": _metric_table(metrics.METRICS), "operator metrics": _metric_table(monitoring.METRICS)}


def _metric_table(definitions: Mapping[str, tuple[Any, ...]]) -> str:
    """Return a table of metrics. Exit unless the counters, and only they, have the suffix ``_total``."""
    if misnamed := [name for name, (kind, *_) in definitions.items() if name.endswith("_total") != (kind == "counter")]:
        raise SystemExit(f"only the names of counters must end with _total, but these break that rule: {misnamed}")
    rows = ((f"`{name}`", kind, help_text) for name, (kind, help_text, *_) in definitions.items())
    return table(("Metric", "Type", "Description"), rows)
