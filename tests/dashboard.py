"""The queries of the chart's dashboard, as Grafana sends them to Prometheus."""

from __future__ import annotations

import json
from pathlib import Path
from string import Template
from typing import Any

_FILE = Path(__file__).parents[1] / "charts/agent-world/files/dashboard.json"

UNKNOWN, NONE, HIBERNATED = -1, -2, -3
"""The values that the tables of the first row show as words. NONE stands for no limit, no bucket or no termination."""


def read_panels() -> dict[str, Any]:
    """Return the panels that have queries, by title."""
    panels = json.loads(_FILE.read_text(encoding="utf-8"))["panels"]
    return {panel["title"]: panel for panel in panels if "targets" in panel}


def build_queries(*, namespace: str = ".*", world: str = ".*") -> dict[str, list[str]]:
    """Return the queries of each panel by title, with these values of the dashboard's variables."""
    variables = {"namespace": namespace, "world": world, "__rate_interval": "1m"}
    return {
        title: [Template(target["expr"]).safe_substitute(variables) for target in panel["targets"]]
        for title, panel in read_panels().items()
    }
