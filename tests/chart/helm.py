"""Run helm on our chart and inspect the rendered objects."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from tests.chart.crd import ROOT
from tests.programs import GO_SETTINGS

CHART = ROOT / "charts" / "agent-world"
RELEASE, NAMESPACE = "r", "agents"
NAME = f"{RELEASE}-agent-world"
# The values files in ci/, without their suffix. The empty string stands for the chart's defaults.
VALUES = ["", *sorted(path.name.removesuffix("-values.yaml") for path in (CHART / "ci").glob("*-values.yaml"))]
FOREIGN = "monitoring.coreos.com/v1"  # the Prometheus operator's API, whose CRDs the tests do not have
TIMEOUT_SECONDS = 300

Manifest = dict[str, Any]
Render = Callable[..., list[Manifest]]


@dataclass(frozen=True)
class Helm:
    """A helm executable."""

    path: str

    def run(self, *words: str, kubeconfig: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run helm and return its result, also if it fails. It never sees the developer's cluster or settings."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HELM_")}
        environment |= GO_SETTINGS | {"KUBECONFIG": str(kubeconfig or os.devnull)}
        if kubeconfig is not None:
            environment["KUBECACHEDIR"] = str(kubeconfig.parent / "helm-cache")
        return subprocess.run(
            [self.path, *words], env=environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )

    def render(self, values: str = "", *settings: str, serves: str = "v1") -> list[Manifest]:
        """Return every object of the chart, hooks included. ``serves`` is one more API of the cluster.

        The CRDs take half of the time, so only a values file without further settings gets them.
        """
        if settings or serves != "v1":
            settings = ("crds.enabled=false", *settings)
        return _template(self, "--namespace", NAMESPACE, "--api-versions", serves, *arguments(values, *settings))

    def refusal(self, *settings: str) -> str:
        """Return helm's error for these settings, or an empty string if it accepts them."""
        result = self.run("template", RELEASE, str(CHART), *arguments("", *settings))
        return result.stderr if result.returncode else ""


@cache
def _template(helm: Helm, *options: str) -> list[Manifest]:
    result = helm.run("template", RELEASE, str(CHART), *options)
    assert result.returncode == 0, result.stderr
    return [document for document in yaml.load_all(result.stdout, Loader=_Loader) if document]


def arguments(values: str, *settings: str) -> list[str]:
    chosen = ["--values", str(CHART / "ci" / f"{values}-values.yaml")] if values else []
    return [*chosen, *(word for setting in settings for word in ("--set", setting))]


def only(objects: list[Manifest], kind: str, name: str = "") -> Manifest:
    """Return the single object of a kind, optionally filtered by name. Fail unless there is exactly one."""
    found = [o for o in objects if o["kind"] == kind and (not name or o["metadata"]["name"] == name)]
    assert len(found) == 1, f"{len(found)} objects of kind {kind} {name}"
    return found[0]


def of_kind(objects: list[Manifest], *kinds: str) -> list[Manifest]:
    return [o for o in objects if o["kind"] in kinds]


def pods(objects: list[Manifest]) -> dict[str, Manifest]:
    """Return the pod spec of each Pod and Deployment, keyed by the object's name."""
    specs = {o["metadata"]["name"]: o["spec"] for o in of_kind(objects, "Pod")}
    specs |= {o["metadata"]["name"]: o["spec"]["template"]["spec"] for o in of_kind(objects, "Deployment")}
    return specs


def read(path: Path) -> Any:
    return yaml.load(path.read_text(encoding="utf-8"), Loader=_Loader)


# Use libyaml if it is available, because the CRDs are large.
_Loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
