"""Traefik as the cluster's Ingress controller. It runs on this machine, which reaches the pods of a local cluster."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.bench.processes import free_ports
from tests.e2e.kube import TIMEOUT_SECONDS, Body, Cluster
from tests.programs import require_program

INGRESS_CLASS = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "IngressClass",
    "metadata": {"name": "traefik"},
    "spec": {"controller": "traefik.io/ingress-controller"},
}
# Traefik reads none of its resources until all of their kinds exist.
KINDS = (
    *("IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware", "MiddlewareTCP"),
    *("ServersTransport", "ServersTransportTCP", "TLSOption", "TLSStore", "TraefikService"),
)


@dataclass(frozen=True)
class Traefik:
    port: int
    directory: Path

    def requests(self) -> list[tuple[str, str]]:
        """Return the method and path of each finished request."""
        entries = [json.loads(line) for line in (self.directory / "access.log").read_text().splitlines()]
        return [(entry["RequestMethod"], entry["RequestPath"].partition("?")[0]) for entry in entries]

    def log(self) -> str:
        return (self.directory / "traefik.log").read_text()


def build_crd(kind: str) -> Body:
    """Return a CRD without a schema, because conda-forge's package of Traefik has no CRDs."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.traefik.io"},
        "spec": {
            "group": "traefik.io",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1alpha1", "served": True, "storage": True, "schema": schema}],
        },
    }


@contextmanager
def running_traefik(cluster: Cluster, directory: Path) -> Iterator[Traefik]:
    """Run Traefik with HTTPS on a loopback port."""
    program = require_program("traefik")
    crds = [build_crd(kind) for kind in KINDS]
    cluster.kubectl("apply", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": [INGRESS_CLASS, *crds]})
    names = [f"crd/{crd['metadata']['name']}" for crd in crds]
    cluster.kubectl("wait", "--for=condition=Established", f"--timeout={TIMEOUT_SECONDS}s", *names)
    (port,) = free_ports(1)
    command = [
        program,
        *("--global.checknewversion=false", "--global.sendanonymoususage=false"),
        *(f"--entrypoints.websecure.address=127.0.0.1:{port}", "--entrypoints.websecure.http.tls=true"),
        *("--providers.kubernetesingress=true", "--providers.kubernetescrd=true"),
        *(f"--accesslog.filepath={directory / 'access.log'}", "--accesslog.format=json"),
    ]
    environment = {"KUBECONFIG": cluster.tool("kubeconfig").strip()}
    with (
        (directory / "traefik.log").open("w") as log,
        subprocess.Popen(command, env=environment, cwd=directory, stdout=log, stderr=log) as process,
    ):
        try:
            yield Traefik(port, directory)
        finally:
            process.kill()
