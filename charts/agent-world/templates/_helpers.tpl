{{- define "agent-world.name" -}}
{{- .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The name label of the pod of helm test. */}}
{{- define "agent-world.checkName" -}}
{{- include "agent-world.name" . | trunc 57 }}-check
{{- end }}

{{- define "agent-world.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 54 | trimSuffix "-" }}
{{- else if contains (include "agent-world.name" .) .Release.Name }}
{{- .Release.Name | trunc 54 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name (include "agent-world.name" .) | trunc 54 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{/* A Deployment's selector is immutable, so adding a label here would break upgrades. */}}
{{- define "agent-world.selectorLabels" -}}
app.kubernetes.io/name: {{ include "agent-world.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* These labels contain no versions, so that a chart upgrade with the same operator image does not restart the pods. */}}
{{- define "agent-world.podLabels" -}}
{{ include "agent-world.selectorLabels" . }}
app.kubernetes.io/component: operator
app.kubernetes.io/part-of: agent-world
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Opt out of service meshes unless the user overrides it, because the NetworkPolicy blocks a mesh proxy's ports. */}}
{{- define "agent-world.ownPodLabels" -}}
{{- $labels := dict "sidecar.istio.io/inject" "false" "istio.io/dataplane-mode" "none" }}
{{- range $name, $_ := .Values.commonLabels }}{{ $labels = omit $labels $name }}{{ end }}
{{- with merge (deepCopy .Values.operator.podLabels) $labels }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* The Cluster Autoscaler does not remove a node that has a pod with an emptyDir, unless the pod is safe-to-evict. */}}
{{- define "agent-world.ownPodAnnotations" -}}
{{- $ours := dict "linkerd.io/inject" "disabled" "cluster-autoscaler.kubernetes.io/safe-to-evict" "true" }}
{{- toYaml (merge (deepCopy .Values.operator.podAnnotations) $ours) }}
{{- end }}

{{- define "agent-world.labels" -}}
{{ include "agent-world.podLabels" . }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "agent-world.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- .Values.serviceAccount.name | default (include "agent-world.fullname" .) }}
{{- else }}
{{- required "serviceAccount.name is required when serviceAccount.create is false" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* The Lease for which the replicas compete. The dot keeps the name apart from those of a World's Leases. */}}
{{- define "agent-world.leaseName" -}}
{{ include "agent-world.fullname" . }}.leader
{{- end }}

{{/* An image reference: [registry/]repository, followed by @digest or :tag. Takes (dict "image" ... "root" $). */}}
{{- define "agent-world.image" -}}
{{- with .image.registry | default .root.Values.global.imageRegistry }}{{ . | trimSuffix "/" }}/{{ end -}}
{{- .image.repository -}}
{{- if .image.digest }}@{{ .image.digest }}{{ else }}:{{ .image.tag | default .root.Chart.AppVersion }}{{ end -}}
{{- end }}

{{/* Non-empty on OpenShift, which assigns a range of user ids to each namespace and rejects pods with other ids. */}}
{{- define "agent-world.givesUserIds" -}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}true{{ end }}
{{- end }}

{{/* The security context of every container in this chart: no privileges and a read-only root file system. */}}
{{- define "agent-world.containerSecurityContext" -}}
allowPrivilegeEscalation: false
privileged: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities:
  drop: [ALL]
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "agent-world.podSecurityContext" -}}
runAsNonRoot: true
{{- if not (include "agent-world.givesUserIds" .) }}
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
{{- end }}
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{/* The volumes of this chart's pods: the API server credentials, which are not mounted automatically, and /tmp. */}}
{{- define "agent-world.tokenVolume" -}}
- name: api-access
  projected:
    defaultMode: 0440
    sources:
      - serviceAccountToken:
          path: token
          expirationSeconds: 3600
      - configMap:
          name: kube-root-ca.crt
          items:
            - key: ca.crt
              path: ca.crt
      - downwardAPI:
          items:
            - path: namespace
              fieldRef:
                apiVersion: v1
                fieldPath: metadata.namespace
- name: tmp
  emptyDir:
    sizeLimit: {{ .Values.operator.tmpSizeLimit }}
{{- end }}

{{- define "agent-world.volumeMounts" -}}
- name: api-access
  mountPath: /var/run/secrets/kubernetes.io/serviceaccount
  readOnly: true
- name: tmp
  mountPath: /tmp
{{- end }}

{{/* The environment of the operator and its Helm test. HOME and LOGNAME are set because the user has no passwd entry. */}}
{{- define "agent-world.ownEnv" -}}
- name: HOME
  value: /tmp
- name: LOGNAME
  value: agentworld
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: POD_NAMESPACE
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
- name: LEASE_NAME
  value: {{ include "agent-world.leaseName" . }}
- name: WATCH_NAMESPACES
  value: {{ join "," .Values.watchNamespaces | quote }}
- name: NODE_IMAGE
  value: {{ include "agent-world.image" (dict "image" .Values.node.image "root" .) | quote }}
- name: NODE_IMAGE_PULL_POLICY
  value: {{ .Values.node.image.pullPolicy }}
{{- with .Values.imagePullSecrets }}
- name: NODE_IMAGE_PULL_SECRETS
  value: "{{ range $index, $secret := . }}{{ if $index }},{{ end }}{{ $secret.name }}{{ end }}"
{{- end }}
{{- if include "agent-world.givesUserIds" . }}
- name: NODE_USER_ID
  value: any
{{- end }}
{{- with include "agent-world.worldDefaults" . }}
- name: WORLD_DEFAULTS
  value: {{ quote . }}
{{- end }}
- name: API_SERVER_PORTS
  value: {{ join "," .Values.networkPolicy.apiServerPorts | quote }}
{{- with .Values.networkPolicy.apiServerTo }}
- name: API_SERVER_TO
  value: {{ toJson . | quote }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
- name: OBJECT_STORE_PORTS
  value: {{ join "," .Values.networkPolicy.objectStorePorts | quote }}
{{- with .Values.networkPolicy.objectStoreTo }}
- name: OBJECT_STORE_TO
  value: {{ toJson . | quote }}
{{- end }}
{{- end }}
- name: NODE_READERS
  value: {{ .Values.networkPolicy.nodeMetricsFrom | toJson | quote }}
- name: LOG_LEVEL
  value: {{ .Values.operator.logLevel }}
{{- end }}

{{/* Merge operator.extraEnv into our environment. A name may occur only once, so the user's entry replaces ours. */}}
{{- define "agent-world.env" -}}
{{- $given := dict }}
{{- range .Values.operator.extraEnv }}
{{- $_ := set $given .name true }}
{{- end }}
{{- $all := list }}
{{- range include "agent-world.ownEnv" . | fromYamlArray }}
{{- if not (hasKey $given .name) }}
{{- $all = append $all . }}
{{- end }}
{{- end }}
{{- concat $all .Values.operator.extraEnv | toYaml }}
{{- end }}

{{/* The operator's RBAC rules in a watched namespace. Each permission is either used by the operator itself, or granted
     by it to the nodes of a world (leases, events). */}}
{{- define "agent-world.rules" -}}
- apiGroups: [agentworld.dev]
  resources: [worlds]
  verbs: [get, list, watch, patch]
- apiGroups: [agentworld.dev]
  resources: [validators, membershipkeys]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [agentworld.dev]
  resources: [worldmodules, agentkeys]
  verbs: [get, list, watch]
- apiGroups: [agentworld.dev]
  resources: [worlds/status, validators/status, membershipkeys/status, worldmodules/status, agentkeys/status]
  verbs: [get, patch]
- apiGroups: [agentworld.dev]
  resources: [worlds/finalizers, validators/finalizers, membershipkeys/finalizers]
  verbs: [update]
- apiGroups: [""]
  resources: [pods, persistentvolumeclaims, services, configmaps, secrets, serviceaccounts]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [pods/log]
  verbs: [get]
- apiGroups: ["", events.k8s.io]
  resources: [events]
  verbs: [create, patch]
- apiGroups: [apps]
  resources: [deployments]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch, delete]
{{- if .Values.rbac.routes }}
- apiGroups: [networking.k8s.io]
  resources: [ingresses]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [gateway.networking.k8s.io]
  resources: [httproutes]
  verbs: [get, list, watch, create, patch, delete]
{{- end }}
- apiGroups: [rbac.authorization.k8s.io]
  resources: [roles, rolebindings]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, patch, delete]
{{- end }}

{{/* The metadata of objects that monitoring tools discover by label. Takes (dict "name" ... "values" ... "root" $). */}}
{{- define "agent-world.monitoring" -}}
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "agent-world.labels" .root | nindent 4 }}
    {{- with .values.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
