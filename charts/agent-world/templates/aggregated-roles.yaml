{{- if and .Values.rbac.create .Values.rbac.aggregate }}
# Extend the built-in roles: view can read our resources, edit can also run worlds, and only admin can change keys
# and modules. The operator signs a WorldModule or an AgentKey with the governance keys, so all need the same protection.
# Keys are restricted because a user who can edit a governance MembershipKey controls which validators vote.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "agent-world.fullname" . }}-view
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- include "agent-world.labels" . | nindent 4 }}
rules:
  - apiGroups: [agentworld.dev]
    resources: [worlds, worlds/status, worlds/scale, validators, validators/status, membershipkeys, membershipkeys/status]
    verbs: [get, list, watch]
  - apiGroups: [agentworld.dev]
    resources: [worldmodules, worldmodules/status, agentkeys, agentkeys/status]
    verbs: [get, list, watch]
  # Leases show the leader of each World, and the operator of the namespace. Their names depend on the World.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "agent-world.fullname" . }}-edit
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- include "agent-world.labels" . | nindent 4 }}
rules:
  - apiGroups: [agentworld.dev]
    resources: [worlds, validators]
    verbs: [create, update, patch, delete, deletecollection]
  - apiGroups: [agentworld.dev]
    resources: [worlds/scale]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "agent-world.fullname" . }}-admin
  labels:
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    {{- include "agent-world.labels" . | nindent 4 }}
rules:
  - apiGroups: [agentworld.dev]
    resources: [membershipkeys, worldmodules, agentkeys]
    verbs: [create, update, patch, delete, deletecollection]
---
# A tenant's `kubectl agentworld status` reads this one Lease, to warn if no operator keeps the statuses up to date.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "agent-world.leaseName" . }}-view
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "agent-world.leaseName" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "agent-world.leaseName" . }}-view
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "agent-world.leaseName" . }}-view
subjects:
  - apiGroup: rbac.authorization.k8s.io
    kind: Group
    name: system:authenticated
{{- end }}
