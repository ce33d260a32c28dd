{{- if .Values.workers.enabled -}}
{{- $workers := .Values.workers -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "octopii.fullname" . }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "worker") | nindent 4 }}
spec:
  replicas: {{ int $workers.replicaCount }}
  # A container counts as ready as soon as it runs, even if it is about to fail on an import. So an old worker stops only
  # after a new one has stayed up for a while. Values that are reused from an older chart lack the setting.
  minReadySeconds: {{ hasKey $workers "minReadySeconds" | ternary $workers.minReadySeconds 30 | int }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 25%}
  selector:
    matchLabels: {{- include "octopii.selectorLabels" (list . "worker") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "octopii.podLabels" (list . "worker" $workers) | nindent 8 }}
      {{- with $workers.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "octopii.pod" (list . $workers) | nindent 6 }}
      # After its grace time, a worker returns the unfinished jobs to their queues.
      terminationGracePeriodSeconds: {{ add $workers.graceSeconds 20 }}
      containers:
        - name: worker
          {{- include "octopii.container" (list . $workers) | nindent 10 }}
          command: [octopii, worker]
          args:
            {{- if not (join " " $workers.extraArgs | regexMatch "(^| )--processes[= ]") }}
            - --concurrency={{ int $workers.concurrency }}
            {{- end }}
            - --grace={{ int $workers.graceSeconds }}
            - --log-format={{ .Values.logFormat }}
            {{- range concat $workers.extraArgs $workers.modules }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "octopii.clientEnv" (list . (include "octopii.host" .)) | nindent 12 }}
            {{- with $workers.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts:
            {{- include "octopii.volumeMounts" . | nindent 12 }}
            {{- with $workers.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "octopii.volumes" (list . "worker") | nindent 8 }}
        {{- with $workers.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
