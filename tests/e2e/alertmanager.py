"""The files of an Alertmanager image, unpacked from Debian's packages into build/ without installing them."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from localcluster.images import from_scratch
from tests.e2e.kube import Cluster

ALERTMANAGER = "localhost/alertmanager:debian"
PACKAGES_DIR = Path(__file__).parents[2] / "build/peers/prometheus-alertmanager"
PROGRAM = "usr/bin/prometheus-alertmanager"
CONFIG = "global: {resolve_timeout: 1h}\nroute: {receiver: none}\nreceivers: [{name: none}]\n"


def alertmanager_root() -> Path:
    """Return a root file system with Alertmanager, and a configuration that sends no notifications."""
    root = PACKAGES_DIR / "root"
    if not (root / PROGRAM).exists():
        if shutil.which("apt-get") is None:
            pytest.skip("Alertmanager comes from a Debian package; run this test on Debian or Ubuntu")
        PACKAGES_DIR.mkdir(parents=True, exist_ok=True)
        command = ["apt-get", "download", "prometheus-alertmanager", "libc6"]
        download = subprocess.run(command, cwd=PACKAGES_DIR, capture_output=True, text=True, check=False, timeout=300)
        if download.returncode != 0:
            pytest.skip(f"cannot download Alertmanager; run `apt-get update`: {download.stderr.strip()}")
        for package in PACKAGES_DIR.glob("*.deb"):
            subprocess.run(["dpkg", "-x", package, root], check=True, timeout=120)
    (root / "config.yml").write_text(CONFIG)
    return root


def load_alertmanager(cluster: Cluster) -> None:
    """Build the image ALERTMANAGER, which listens on port 9093, and load it."""
    root, entry_point = alertmanager_root(), json.dumps(alertmanager_command(":9093"))
    if cluster.provider == "kind":
        dockerfile = f"FROM scratch\nCOPY . /\nENTRYPOINT {entry_point}\n"
        command = ["docker", "build", f"--tag={ALERTMANAGER}", "--file=-", root]
        subprocess.run(command, input=dockerfile, text=True, check=True, timeout=300)
    else:
        from_scratch(ALERTMANAGER, root, ["--entrypoint", entry_point])
    cluster.tool("load", ALERTMANAGER)


def alertmanager_command(address: str) -> list[str]:
    options = ("--config.file=/config.yml", "--storage.path=/data", "--cluster.listen-address=")
    return [f"/{PROGRAM}", *options, f"--web.listen-address={address}"]
