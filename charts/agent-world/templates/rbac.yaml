{{- if .Values.rbac.create }}
{{- if .Values.watchNamespaces }}
{{- range $namespace := .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "agent-world.fullname" $ }}
  namespace: {{ $namespace }}
  labels:
    {{- include "agent-world.labels" $ | nindent 4 }}
rules:
  {{- include "agent-world.rules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "agent-world.fullname" $ }}
  namespace: {{ $namespace }}
  labels:
    {{- include "agent-world.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "agent-world.fullname" $ }}
subjects:
  - kind: ServiceAccount
    name: {{ include "agent-world.serviceAccountName" $ }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
---
# The replicas elect their leader in the operator's own namespace, which may not be a watched one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "agent-world.leaseName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "agent-world.leaseName" . }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "agent-world.leaseName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "agent-world.leaseName" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "agent-world.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- else }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "agent-world.fullname" . }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
rules:
  {{- include "agent-world.rules" . | nindent 2 }}
  # The zone and the readiness of the Kubernetes nodes that run validators. A Role cannot grant this.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "agent-world.fullname" . }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "agent-world.fullname" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "agent-world.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- end }}
