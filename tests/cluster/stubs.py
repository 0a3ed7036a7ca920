"""A machine whose PATH holds only stub programs, so that tests do not depend on what the developer has installed."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from localcluster import binaries

VERSION_OUTPUT = {"kube-apiserver": "Kubernetes v1.33.1", "etcd": "etcd Version: 3.5.2", "helm": "v4.1.0+g1234567"}
BUILT_VERSION_OUTPUT = {"kube-apiserver": "Kubernetes v1.36.3", "etcd": "etcd Version: 3.6.8", "helm": "v4.3"}


def write_stub(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


class StubMachine:
    """An empty cache directory, and a PATH with Python and the few utilities that the stubs call."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.bin = directory / "bin"
        self.bin.mkdir()
        (self.bin / "python3").symlink_to(Path(sys.executable).resolve())
        for name in ("basename", "cat", "cp", "mkdir", "sleep"):
            (self.bin / name).symlink_to(str(shutil.which(name)))
        self.environment = {
            "PATH": str(self.bin),
            "XDG_CACHE_HOME": str(directory),
            "CLUSTER_PROVIDER": "",
            "CLUSTER_BUILD": "",
        }

    def add(self, name: str, script: str = "") -> None:
        write_stub(self.bin / name, script)

    def add_kubernetes_tools(self, directory: Path | None = None) -> None:
        """Put kube-apiserver, etcd and helm into a directory, by default the one on the PATH."""
        for name, output in VERSION_OUTPUT.items():
            write_stub((directory or self.bin) / name, f"echo '{output}'")

    def add_go_build(self) -> None:
        build = binaries.locate(self.directory / "agent-world" / "cluster")
        for name, output in BUILT_VERSION_OUTPUT.items():
            write_stub(build.bin / name, f"echo '{output}'")
        (build.root / "built").touch()
