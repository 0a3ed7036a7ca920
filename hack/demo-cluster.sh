#!/usr/bin/env bash
# Run the Kubernetes demo. CLUSTER=current uses the cluster in your KUBECONFIG. Otherwise hack/cluster starts one: with
# kind if Docker is running, or else with the local provider. See docs/develop/local-cluster.md.
set -euo pipefail
cd "$(dirname "$0")/.."
exec "$VENV/bin/python" hack/demo_cluster.py "$@"
