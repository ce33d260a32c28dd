{{- $selector := include "octopii.selectorLabels" (list . "node") | fromYaml }}
{{- $node := deepCopy .Values }}
{{- with .Values.archive.secretName }}
{{- $_ := set $node "extraEnvFrom" (append $node.extraEnvFrom (dict "secretRef" (dict "name" .))) }}
{{- end }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "octopii.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "node") | nindent 4 }}
spec:
  serviceName: {{ include "octopii.fullname" . }}-headless
  replicas: {{ int .Values.replicaCount }}
  # No node is ready without the others, so they cannot start one after another. Updates still go one by one.
  # It also lets a rollback replace a pod that is not ready, such as one that cannot load the state.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "octopii.podLabels" (list . "node" .Values) | nindent 8 }}
      annotations: {{- merge (dict "checksum/config" (sha256sum .Values.config)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "octopii.pod" (list . .Values) | nindent 6 }}
      # After SIGTERM, a node needs at most its stop_timeout and 15 seconds.
      terminationGracePeriodSeconds: {{ add .Values.preStopSeconds (include "octopii.stopTimeout" .) 15 }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      {{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints | default (list $zones) }}
        {{- $constraint := set (deepCopy .) "labelSelector" (.labelSelector | default (dict "matchLabels" $selector)) }}
        {{- list $constraint | toYaml | nindent 8 }}
        {{- end }}
      containers:
        - name: node
          {{- include "octopii.container" (list . $node) | nindent 10 }}
          command: [octopii, serve]
          args:
            # IPv6 and IPv4, or only IPv4 on a host without IPv6.
            - --bind=[::]:5001
            - --http=[::]:8001
            - --data-dir=/var/lib/octopii/node
            - --config=/etc/octopii/config/node.toml
            - --log-format={{ .Values.logFormat }}
            {{- with .Values.stateMachine }}
            - --state-machine={{ . }}
            {{- end }}
            {{- with .Values.program }}
            - {{ printf "--program=%s" . | quote }}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - --tls-ca=/etc/octopii/tls/ca.crt
            - --tls-cert=/etc/octopii/tls/tls.crt
            - --tls-key=/etc/octopii/tls/tls.key
            - --tls-node-names={{ include "octopii.certificateName" (list . "node") }}
            {{- if .Values.workers.enabled }}
            - --tls-clients={{ include "octopii.certificateName" (list . "worker") }}=write
            {{- end }}
            {{- if .Values.backup.enabled }}
            - --tls-clients={{ include "octopii.certificateName" (list . "backup") }}=admin
            {{- end }}
            {{- range $name, $role := .Values.tls.clients }}
            - {{ printf "--tls-clients=%s=%s" $name $role | quote }}
            {{- end }}
            {{- else }}
            - --insecure
            {{- end }}
            {{- with .Values.restore.file }}
            - {{ printf "--restore=/backup/%s" . | quote }}
            {{- end }}
            {{- with .Values.restore.archive }}
            - {{ printf "--restore=%s" . | quote }}
            {{- end }}
            {{- with .Values.archive.url }}
            - {{ printf "--archive=%s" . | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: OCTOPII_MEMBERS
              valueFrom:
                configMapKeyRef: {name: {{ include "octopii.fullname" . }}, key: members}
            # For `kubectl exec`.
            {{- include "octopii.clientEnv" (list . "127.0.0.1") | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: octopii, containerPort: 5001}
            - {name: http, containerPort: 8001}
          startupProbe:
            httpGet: {path: /v1/status, port: http, scheme: {{ $scheme }}}
            {{- toYaml .Values.startupProbe | nindent 12 }}
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          {{- with int .Values.preStopSeconds }}
          lifecycle:
            preStop:
              sleep: {seconds: {{ . }}}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/octopii}
            - {name: config, mountPath: /etc/octopii/config, readOnly: true}
            {{- include "octopii.volumeMounts" . | nindent 12 }}
            {{- if .Values.restore.file }}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "octopii.fullname" . }}
            items: [{key: node.toml, path: node.toml}]
        {{- include "octopii.volumes" (list . "node") | nindent 8 }}
        {{- with .Values.restore.claimName }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}, readOnly: true}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.persistence.size }}}
