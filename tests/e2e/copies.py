"""Copy the objects of a namespace as a backup tool does, with running pods but without the content of volumes."""

from __future__ import annotations

from collections.abc import Iterable

from agentworld_node.place import WAITING
from tests.e2e.kube import Body, Namespace, wait_until


def restore_objects(objects: Iterable[Body], target: Namespace) -> None:
    """Create the objects in ``target``, without the fields that Velero drops."""
    items = [_strip(item) for item in objects if item["metadata"]["name"] not in ("default", "kube-root-ca.crt")]
    target.kubectl("create", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": items})


def _strip(item: Body) -> Body:
    meta = item["metadata"]
    notes = {key: value for key, value in meta.get("annotations", {}).items() if not key.startswith(("pv.", "volume."))}
    stripped = {**item, "metadata": {"name": meta["name"], "labels": meta.get("labels", {}), "annotations": notes}}
    stripped.pop("status", None)
    if spec := item.get("spec"):
        assigned = ["nodeName", "volumeName", *([] if spec.get("clusterIP") == "None" else ["clusterIP", "clusterIPs"])]
        stripped["spec"] = {key: value for key, value in spec.items() if key not in assigned}
    return stripped


def wait_until_pods_are_held_back(namespace: Namespace) -> None:
    """Wait until every pod has logged that it is a copy."""

    def are_held_back() -> bool:
        names = [pod["metadata"]["name"] for pod in namespace.find("pods")]
        return bool(names) and all(WAITING in namespace.kubectl("logs", name) for name in names)

    wait_until("the copied pods wait for the operator", are_held_back, explain=namespace.explain, pause=1)
