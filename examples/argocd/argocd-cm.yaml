# Adds the health check in health.lua to Argo CD. Use this file as a kustomize patch, or apply it with:
#   kubectl -n argocd patch configmap argocd-cm --type merge --patch-file examples/argocd/argocd-cm.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-cm
data:
  resource.customizations.health.agentworld.dev_World: &health |
    -- Argo CD health check for World, Validator, MembershipKey, WorldModule and AgentKey.
    -- It uses no standard library, because Argo CD loads only a few of them by default.
    local status = obj.status or {}
    if status.observedGeneration ~= obj.metadata.generation or status.conditions == nil then
      return { status = "Progressing", message = "Waiting for the operator to observe the latest spec" }
    end

    local conditions = { Ready = {}, Reconciling = {}, Stalled = {}, Degraded = {} }
    for _, condition in ipairs(status.conditions) do
      conditions[condition.type] = condition
    end

    local function health(name, condition)
      local message = condition.reason or ""
      if condition.message ~= nil and condition.message ~= "" then
        message = message .. ": " .. condition.message
      end
      return { status = name, message = message }
    end

    if conditions.Stalled.status == "True" then
      return health("Degraded", conditions.Stalled)
    end
    if conditions.Reconciling.status == "True" then
      return health("Progressing", conditions.Reconciling)
    end
    if conditions.Ready.status == "False" or conditions.Ready.status == "Unknown" then
      return health("Progressing", conditions.Ready)
    end

    -- A warning, such as a nearly full volume, is shown but does not fail a sync.
    if conditions.Degraded.status == "True" then
      return health("Healthy", conditions.Degraded)
    end
    -- This includes hibernated, paused and suspended resources. The health "Suspended" would hold up later sync waves.
    return health("Healthy", conditions.Reconciling)
  resource.customizations.health.agentworld.dev_Validator: *health
  resource.customizations.health.agentworld.dev_MembershipKey: *health
  resource.customizations.health.agentworld.dev_WorldModule: *health
  resource.customizations.health.agentworld.dev_AgentKey: *health
