{{- /* With a single replica, a PodDisruptionBudget would prevent its node from being drained. */}}
{{- if and .Values.operator.podDisruptionBudget (gt (int .Values.operator.replicas) 1) }}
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
