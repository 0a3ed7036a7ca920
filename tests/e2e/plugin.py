"""Run ``kubectl agentworld`` against the test cluster."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.e2e.kube import Namespace

PLUGIN = (str(Path(sys.executable).with_name("kubectl-agentworld")),)


def run_plugin(
    namespace: Namespace, directory: Path, *words: str, text: str = "", program: Sequence[str] = PLUGIN
) -> str:
    """Run the plugin with no credentials but the cluster's kubeconfig and ``text`` as input, and return its output."""
    kubectl = directory / "kubectl"
    kubectl.write_text(f'#!/bin/sh\nexec {shlex.join(namespace.cluster.kubectl_command)} "$@"\n')
    kubectl.chmod(0o755)
    environment = {**os.environ, "PATH": f"{directory}:{os.environ['PATH']}"}
    arguments = [*program, words[0], "-n", namespace.name, *words[1:]]
    result = subprocess.run(arguments, env=environment, input=text, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
