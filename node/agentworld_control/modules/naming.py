"""Choose the id of the module that a WorldModule manages."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from agentworld_core.ids import is_id, script_id


def choose_module_id(manifest: Mapping[str, Any], *, deployed: Collection[str] = ()) -> str:
    """Return the module id of a WorldModule without parsing it, so that an invalid one does not count as deleted.

    Python rules build to the name of their file, whereas tools such as kustomize rename the resource. The id of
    WebAssembly is in its manifest, which may change or be missing, so it defaults to the name of the resource.

    ``deployed`` are the modules that a resource of this name has deployed. The resource keeps such a module. Otherwise,
    a typo in its entry would deactivate the running rules.
    """
    spec = manifest["spec"]
    if spec.get("moduleId"):
        return str(spec["moduleId"])
    entry = str((spec.get("source") or {}).get("entry"))
    from_entry = script_id(entry.removesuffix(".py"))
    default = from_entry if entry.endswith(".py") and is_id(from_entry) else str(manifest["metadata"]["name"])
    return min(deployed) if deployed and default not in deployed else default
