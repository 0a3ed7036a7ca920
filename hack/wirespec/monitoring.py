"""Generate the lists of node and operator metrics in docs/operations/monitoring.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_node import metrics
from agentworld_operator import monitoring


def sections() -> dict[str, str]:
    """Return the Markdown of each generated section by section name."""
    return {
        "metrics of nodes": _metric_list(metrics.METRICS),
        "metrics of the operator": _metric_list(monitoring.METRICS),
    }


def _metric_list(definitions: Mapping[str, tuple[Any, ...]]) -> str:
    """Return a Markdown list of metrics. Exit unless the counters, and only they, have the suffix ``_total``."""
    if misnamed := [name for name, (kind, *_) in definitions.items() if name.endswith("_total") != (kind == "counter")]:
        raise SystemExit(
            f"hack/wirespec/monitoring.py: the page says that counters end with _total, but see {misnamed}"
        )
    return "\n".join(f"- `{name}`: {_uncapitalize(help_text)}" for name, (_, help_text, *_) in definitions.items())


def _uncapitalize(text: str) -> str:
    """Lowercase the first letter, unless the text starts with an acronym such as HTTP."""
    return text if text[:2].isupper() else text[0].lower() + text[1:]
