{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "agent-world.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
spec:
  # The pod of helm test has the same rules, so that it fails if and only if they block the operator.
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: {{ .Release.Name }}
    matchExpressions:
      - key: app.kubernetes.io/name
        operator: In
        values:
          - {{ include "agent-world.name" . }}
          - {{ include "agent-world.checkName" . }}
  policyTypes: [Ingress, Egress]
  {{- with .Values.networkPolicy.ingressFrom | default .Values.networkPolicy.nodeMetricsFrom }}
  ingress:
    # The metrics name the Worlds of all teams. The kubelet's probes need no rule.
    - ports:
        - port: probes
          protocol: TCP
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
    # The buckets of Worlds, to restore them and to check for former worlds.
    - ports:
        {{- range . }}
        - port: {{ . }}
          protocol: TCP
        {{- end }}
      {{- with $.Values.networkPolicy.objectStoreTo }}
      to:
        {{- toYaml . | nindent 8 }}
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
