{{- /*
Changes the members before Helm changes the number of pods. Otherwise stopped pods would still count for the quorum.

The Job decides when it runs, not when it is rendered: a rollback runs the hooks of an earlier revision, and tools that
render the chart themselves also run them before the installation. Unless the list changes it calls no node, so it does
not fail the upgrade of a cluster that is down.
*/ -}}
{{- $name := include "octopii.fullname" . -}}
{{- $values := merge (pick .Values "nodeSelector" "tolerations") .Values.scaleHook -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-scale
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "scale") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  # Below Helm's timeout of five minutes: the members must not change after Helm has given up.
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- include "octopii.podLabels" (list . "scale" $values) | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "octopii.pod" (list . $values) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: scale
          {{- include "octopii.container" (list . $values) | nindent 10 }}
          command: [sh, -euc]
          args:
            - |
              if [ "${OLD_MEMBERS:-$NEW_MEMBERS}" != "$NEW_MEMBERS" ]; then
                exec octopii member set "$NEW_MEMBERS"
              fi
          env:
            - name: OLD_MEMBERS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: members, optional: true}
            - name: NEW_MEMBERS
              value: {{ include "octopii.members" . | quote }}
            {{- include "octopii.clientEnv" (list . (include "octopii.host" .)) | nindent 12 }}
          volumeMounts:
            {{- include "octopii.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "octopii.volumes" (list . "scale") | nindent 8 }}
