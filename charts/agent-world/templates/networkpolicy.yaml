{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "agent-world.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "agent-world.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # Probes and metrics.
    - ports:
        - port: probes
          protocol: TCP
      {{- with .Values.networkPolicy.ingressFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  egress:
    # DNS. On OpenShift, the DNS servers listen on port 5353.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
        - port: 5353
          protocol: UDP
        - port: 5353
          protocol: TCP
    # The API server.
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - port: {{ . }}
          protocol: TCP
        {{- end }}
      {{- with .Values.networkPolicy.apiServerTo }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with .Values.networkPolicy.objectStorePorts }}
    # The buckets that Worlds name in spec.restore.
    - ports:
        {{- range . }}
        - port: {{ . }}
          protocol: TCP
        {{- end }}
    {{- end }}
    # The control API of the nodes of all worlds, on their HTTP port or their internal port.
    - to:
        - namespaceSelector: {}
          podSelector:
            matchExpressions:
              - key: agentworld.dev/world
                operator: Exists
{{- end }}
