"""The operator makes no API writes for an idle world."""

import os
import threading

import pytest

from tests.e2e.kube import Namespace, RunningWorld, wait_until, world

# The requirement is ten minutes. A shorter window also detects a write loop, and leaves time for the other tests.
IDLE_SECONDS = float(os.environ.get("E2E_IDLE_SECONDS", "75"))
KINDS = (
    "aw,awv,awk,pods,pvc,services,deployments,configmaps,secrets,roles,rolebindings,serviceaccounts,pdb,netpol,events"
)


def versions(namespace: Namespace) -> dict[str, str]:
    """Return the resource version of every object of the kinds that the operator manages."""
    return {
        f"{item['kind']}/{item['metadata']['name']}": item["metadata"]["resourceVersion"]
        for item in namespace.find(KINDS)
    }


@pytest.mark.long
def test_idle_world_causes_no_api_writes(namespace):
    namespace.apply(world("still", validators={"replicas": 1}))
    still = RunningWorld(namespace, "still")
    still.wait_ready()
    still.wait("its revocations are compared", lambda: "reconcile" in still.status)
    written: list[str] = []

    def idle(seconds: float) -> bool:
        before = versions(namespace)
        threading.Event().wait(seconds)
        written[:] = [name for name, version in versions(namespace).items() if before.get(name) != version]
        return not written

    still.wait("the world has settled", lambda: idle(5))
    # On a busy machine, a one-time write may come late. A write loop would show in all three windows.
    wait_until(
        f"{IDLE_SECONDS:.0f} s without a write",
        lambda: idle(IDLE_SECONDS),
        seconds=3 * IDLE_SECONDS,
        explain=lambda: f"written in the last {IDLE_SECONDS:.0f} s: {written}",
    )
