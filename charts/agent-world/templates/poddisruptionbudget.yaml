{{- /* With a single replica, a PodDisruptionBudget would prevent its node from being drained. */}}
{{- /* `helm upgrade --reuse-values` from a chart without this value leaves it unset. Those charts had the budget. */}}
{{- if and (dig "podDisruptionBudget" true .Values.operator) (gt (int .Values.operator.replicas) 1) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "agent-world.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "agent-world.selectorLabels" . | nindent 6 }}
{{- end }}
