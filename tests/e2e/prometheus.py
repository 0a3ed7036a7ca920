"""A real Prometheus on this machine, which scrapes a local cluster and evaluates the chart's alerting rules."""

from __future__ import annotations

import json
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agentworld_supervisor.ports import free_port
from tests.e2e.kube import CHART, SYSTEM, Body, Cluster, wait_until
from tests.programs import require_program

INTERVAL_SECONDS = 5
"""The interval of scrapes and rule evaluations. It is also the timeout of a scrape."""

_POD = "__meta_kubernetes_pod"


@dataclass(frozen=True)
class Prometheus:
    """The query API of a running Prometheus."""

    url: str

    def query(self, expression: str) -> list[Body]:
        """Return the labels of the series that an expression yields now."""
        return [row["metric"] for row in self._get("query", query=expression)]

    def values(self, expression: str) -> list[tuple[Body, float]]:
        """Return the labels and the value of each series that an expression yields now."""
        return [(row["metric"], float(row["value"][1])) for row in self._get("query", query=expression)]

    def history(self, expression: str, *, start: int, end: int, step: int) -> list[tuple[Body, dict[int, str]]]:
        """Return the labels of each series of an expression, and its values by Unix time."""
        rows = self._get("query_range", query=expression, start=start, end=end, step=step)
        return [(row["metric"], dict(row["values"])) for row in rows]

    def _get(self, route: str, **parameters: object) -> Any:
        url = f"{self.url}/api/v1/{route}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=60) as answer:
            return json.load(answer)["data"]["result"]


@contextmanager
def running_prometheus(cluster: Cluster, folder: Path, *, namespace: str) -> Iterator[Prometheus]:
    """Run a Prometheus that scrapes the operator, and the Worlds of one namespace."""
    config, log = folder / "prometheus.json", folder / "prometheus.log"
    config.write_text(json.dumps(_build_config(cluster.tool("kubeconfig").strip(), namespace)))
    address = f"127.0.0.1:{free_port()}"
    command = [
        require_program("prometheus"),
        f"--config.file={config}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address={address}",
    ]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_until(
                "Prometheus is ready",
                lambda: "Server is ready" in log.read_text() or process.poll() is not None,
                explain=log.read_text,
            )
            assert process.poll() is None, log.read_text()
            yield Prometheus(f"http://{address}")
        finally:
            process.kill()


def _build_config(kubeconfig: str, namespace: str) -> Body:
    """Return a configuration with the targets and labels of the chart's ServiceMonitor and PodMonitor."""

    def job(name: str, *, pods_of: str, port: str) -> Body:
        copied = {
            "namespace": "__meta_kubernetes_namespace",
            "pod": f"{_POD}_name",
            "agentworld_dev_world": f"{_POD}_label_agentworld_dev_world",
        }
        return {
            "job_name": name,
            "kubernetes_sd_configs": [
                {"role": "pod", "kubeconfig_file": kubeconfig, "namespaces": {"names": [pods_of]}}
            ],
            "relabel_configs": [
                {"action": "keep", "source_labels": [f"{_POD}_container_port_name"], "regex": port},
                {"action": "drop", "source_labels": [f"{_POD}_phase"], "regex": "Failed|Succeeded"},
                *({"source_labels": [source], "target_label": label} for label, source in copied.items()),
            ],
        }

    return {
        "global": {"scrape_interval": f"{INTERVAL_SECONDS}s", "evaluation_interval": f"{INTERVAL_SECONDS}s"},
        "rule_files": [f"{CHART}/files/alerts.yaml"],
        "scrape_configs": [
            job("operator", pods_of=SYSTEM, port="probes"),
            job("nodes", pods_of=namespace, port="internal")
            | {"scheme": "https", "tls_config": {"insecure_skip_verify": True}},
        ],
    }
