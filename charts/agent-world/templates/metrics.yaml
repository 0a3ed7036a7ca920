{{- $name := include "agent-world.fullname" . }}
{{- if .Values.metrics.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metrics
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
spec:
  type: ClusterIP
  selector:
    {{- include "agent-world.selectorLabels" . | nindent 4 }}
  ports:
    - name: metrics
      port: 8080
      targetPort: probes
      protocol: TCP
{{- end }}

{{- with .Values.metrics.serviceMonitor }}
{{- if and .enabled $.Values.metrics.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "agent-world.monitoring" (dict "root" $ "values" . "name" $name) }}
spec:
  selector:
    matchLabels:
      {{- include "agent-world.selectorLabels" $ | nindent 6 }}
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace }}]
  endpoints:
    - port: metrics
      path: /metrics
      interval: {{ .interval }}
      scrapeTimeout: {{ .scrapeTimeout }}
{{- end }}
{{- end }}

{{- with .Values.metrics.podMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "agent-world.monitoring" (dict "root" $ "values" . "name" (printf "%s-nodes" $name)) }}
spec:
  namespaceSelector:
    {{- with $.Values.watchNamespaces }}
    matchNames: {{ toJson . }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchExpressions:
      - key: agentworld.dev/world
        operator: Exists
  podTargetLabels: [agentworld.dev/world]
  podMetricsEndpoints:
    # The certificate of this port is self-signed, and the scrape sends no credentials.
    - port: internal
      scheme: https
      tlsConfig:
        insecureSkipVerify: true
      path: /metrics
      interval: {{ .interval }}
      scrapeTimeout: {{ .scrapeTimeout }}
{{- end }}
{{- end }}

{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "agent-world.monitoring" (dict "root" $ "values" . "name" $name) }}
spec:
  {{- $.Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- end }}

{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
{{ include "agent-world.monitoring" (dict "root" $ "values" . "name" (printf "%s-dashboard" $name)) }}
    grafana_dashboard: "1"
data:
  agent-world.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
