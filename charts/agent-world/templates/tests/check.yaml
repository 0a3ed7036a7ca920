{{- if .Values.test.enabled }}
# For helm test: check that the operator's image and service account can reach the API server and find the CRDs.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "agent-world.fullname" . }}-check
  namespace: {{ .Release.Namespace }}
  labels:
    # These differ from the selector labels, so that the operator's Service and disruption budget do not select this pod.
    app.kubernetes.io/name: {{ include "agent-world.checkName" . }}
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    {{- with .Values.commonLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "agent-world.ownPodLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- include "agent-world.ownPodAnnotations" . | nindent 4 }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "agent-world.serviceAccountName" . }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  activeDeadlineSeconds: 120
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  # Run on the operator's Kubernetes nodes, because other nodes may have another path to the API server.
  {{- with .Values.operator.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.operator.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with (.Values.operator.affinity).nodeAffinity }}
  affinity:
    nodeAffinity:
      {{- toYaml . | nindent 6 }}
  {{- end }}
  securityContext:
    {{- include "agent-world.podSecurityContext" . | nindent 4 }}
  containers:
    - name: check
      image: {{ include "agent-world.image" (dict "image" .Values.image "root" .) | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [check]
      env:
        {{- include "agent-world.env" . | nindent 8 }}
      # Admission policies may require these probes. The check has ended before they start.
      livenessProbe: {exec: {command: ["true"]}, initialDelaySeconds: 3600, periodSeconds: 3600}
      readinessProbe: {exec: {command: ["true"]}, initialDelaySeconds: 3600, periodSeconds: 600}
      resources:
        {{- $requests := dict "cpu" "50m" "memory" "64Mi" }}
        {{- toYaml (merge (dict "requests" $requests) (deepCopy .Values.operator.resources)) | nindent 8 }}
      securityContext:
        {{- include "agent-world.containerSecurityContext" . | nindent 8 }}
      volumeMounts:
        {{- include "agent-world.volumeMounts" . | nindent 8 }}
  volumes:
    {{- include "agent-world.tokenVolume" . | nindent 4 }}
{{- end }}
