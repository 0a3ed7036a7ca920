"""Judge a resource as deployment tools do: with the rules of kstatus, and with our Argo CD health check in Lua 5.1."""

from pathlib import Path
from typing import Any

from lupa.lua51 import LuaRuntime

ARGOCD = Path(__file__).parents[3] / "examples" / "argocd"
SCRIPT = (ARGOCD / "health.lua").read_text(encoding="utf-8")
ARGO_HEALTH = {"Current": "Healthy", "InProgress": "Progressing", "Failed": "Degraded"}


def argo_health(resource: dict[str, Any]) -> dict[str, str]:
    """Run the health check with no globals but the resource and ``ipairs``."""
    lua = LuaRuntime()
    run = lua.eval("function(script, obj) return setfenv(assert(loadstring(script)), {obj=obj, ipairs=ipairs})() end")
    return dict(run(SCRIPT, lua.table_from(resource, recursive=True)))


def verdict(resource: dict[str, Any]) -> str:
    """Return the result of kstatus for a resource, after asserting that the Argo CD health check agrees."""
    result = _kstatus(resource)
    assert argo_health(resource)["status"] == ARGO_HEALTH[result]
    return result


def _kstatus(resource: dict[str, Any]) -> str:
    """Follow ``status.Compute`` of kstatus. tests/e2e/test_helm_wait.py runs the real one."""
    status = resource.get("status") or {"observedGeneration": 0}
    if status["observedGeneration"] != resource["metadata"]["generation"]:
        return "InProgress"
    values = {row["type"]: row["status"] for row in status["conditions"]}
    if values.get("Stalled") == "True":
        assert values.get("Reconciling") != "True", "the result would depend on the order of the conditions"
        return "Failed"
    return "InProgress" if values.get("Reconciling") == "True" or values.get("Ready", "True") != "True" else "Current"
