{{- if .Values.backup.enabled -}}
{{- $backup := .Values.backup -}}
{{- $name := include "octopii.fullname" . -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: {{ quote $backup.timeZone }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- include "octopii.labels" (list . "backup") | nindent 8 }}
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      template:
        metadata:
          labels: {{- include "octopii.podLabels" (list . "backup" $backup) | nindent 12 }}
          {{- with $backup.podAnnotations }}
          annotations: {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "octopii.pod" (list . $backup) | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "octopii.container" (list . $backup) | nindent 14 }}
              command: [sh, -euc]
              # The patterns match no file of another release on the same volume. A pod that was killed leaves a partial
              # file. The shell has to pass on SIGTERM, so that one that is stopped leaves none.
              args:
                - |
                  cd /backup
                  find . -maxdepth 1 -name '{{ $name }}-????????T??????Z.snapshot.*.partial' \
                    -mmin +{{ add1 (div (int $backup.deadlineSeconds) 60) }} -print -delete
                  trap 'kill $!; wait $!' TERM
                  octopii snapshot save --timeout={{ int $backup.deadlineSeconds }} "{{ $name }}-$(date -u +%Y%m%dT%H%M%SZ).snapshot" &
                  wait $!
                  exec octopii snapshot prune --keep={{ int $backup.keep }} {{ $name }}-????????T??????Z.snapshot
              env:
                {{- include "octopii.clientEnv" (list . (include "octopii.host" .)) | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- include "octopii.volumeMounts" . | nindent 16 }}
          volumes:
            - name: backup
              persistentVolumeClaim: {claimName: {{ quote $backup.claimName }}}
            {{- include "octopii.volumes" (list . "backup") | nindent 12 }}
{{- end }}
