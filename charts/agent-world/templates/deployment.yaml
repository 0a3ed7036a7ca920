apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "agent-world.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "agent-world.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  # One replica is active and the others stand by, so a new pod can be ready before the old one releases its Leases.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  revisionHistoryLimit: 3
  selector:
    matchLabels:
      {{- include "agent-world.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "agent-world.podLabels" . | nindent 8 }}
        {{- include "agent-world.ownPodLabels" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: operator
        {{- include "agent-world.ownPodAnnotations" . | nindent 8 }}
    spec:
      serviceAccountName: {{ include "agent-world.serviceAccountName" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.operator.terminationGracePeriodSeconds }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "agent-world.podSecurityContext" . | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "agent-world.image" (dict "image" .Values.image "root" .) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - run
            {{- with .Values.operator.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- include "agent-world.env" . | nindent 12 }}
          ports:
            - name: probes
              containerPort: 8080
              protocol: TCP
          startupProbe:
            httpGet:
              path: /livez
              port: probes
            {{- toYaml .Values.operator.startupProbe | nindent 12 }}
          livenessProbe:
            httpGet:
              path: /livez
              port: probes
            {{- toYaml .Values.operator.livenessProbe | nindent 12 }}
          readinessProbe:
            httpGet:
              path: /readyz
              port: probes
            {{- toYaml .Values.operator.readinessProbe | nindent 12 }}
          resources:
            {{- toYaml .Values.operator.resources | nindent 12 }}
          securityContext:
            {{- include "agent-world.containerSecurityContext" . | nindent 12 }}
          volumeMounts:
            {{- include "agent-world.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "agent-world.tokenVolume" . | nindent 8 }}
      {{- with .Values.operator.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $said := list }}
      {{- range .Values.operator.tolerations }}
      {{- if eq (default "NoExecute" .effect) "NoExecute" }}
      {{- $said = append $said (default "" .key) }}
      {{- end }}
      {{- end }}
      tolerations:
        {{- with .Values.operator.tolerations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- /* The operator is stateless, so it is evicted from a failed node after 5 s instead of the default 300 s. */}}
        {{- range list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
        {{- if not (or (has . $said) (has "" $said)) }}
        - key: {{ . }}
          operator: Exists
          effect: NoExecute
          tolerationSeconds: 5
        {{- end }}
        {{- end }}
      # Spread the replicas over different nodes if there are enough.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "agent-world.selectorLabels" . | nindent 14 }}
          # During a rolling update, ignore the pods of the previous revision.
          matchLabelKeys: [pod-template-hash]
      {{- with .Values.operator.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
