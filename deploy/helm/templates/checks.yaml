{{- /* Values that depend on each other. values.schema.json checks each value by itself. */}}
{{- $tls := .Values.tls }}
{{- if not .Values.image.repository }}
{{- fail "set image.repository to an image that you have built from deploy/Dockerfile" }}
{{- end }}
{{- if and $tls.enabled (not $tls.issuerRef) }}
{{- if not $tls.secretName }}
{{- fail "set tls.issuerRef.name for cert-manager, or tls.secretName, or tls.enabled=false to let everyone administer the cluster" }}
{{- end }}
{{- range $part, $component := dict "workers" "worker" "backup" "backup" }}
{{- if and (get $.Values $part).enabled (not (get $.Values $part).tlsSecretName) }}
{{- fail (printf "set %s.tlsSecretName to a secret with a certificate for %s" $part (include "octopii.certificateName" (list $ $component))) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and (not $tls.enabled) (or $tls.issuerRef $tls.secretName $tls.clients) }}
{{- fail "tls.issuerRef, tls.secretName and tls.clients have no effect with tls.enabled=false: remove them, or enable TLS" }}
{{- end }}
{{- /* All pods read one ConfigMap, so an old container that restarts would run its code under the new name. */}}
{{- if regexMatch `(?m)^[ \t]*["']?program["']?[ \t]*=` .Values.config }}
{{- fail "remove program from config, and set the value program instead: the name has to change together with the image" }}
{{- end }}
{{- if and .Values.workers.enabled (not .Values.workers.modules) }}
{{- fail "set workers.modules to the modules with your tasks" }}
{{- end }}
{{- if and .Values.backup.enabled (not .Values.backup.claimName) }}
{{- fail "set backup.claimName to the PersistentVolumeClaim for the backups" }}
{{- end }}
{{- if ne (empty .Values.restore.claimName) (empty .Values.restore.file) }}
{{- fail "set both restore.claimName and restore.file, or neither" }}
{{- end }}
{{- if and .Values.restore.file .Values.restore.archive }}
{{- fail "set restore.file or restore.archive, not both" }}
{{- end }}
{{- if and (or .Values.restore.file .Values.restore.archive) (ne (int .Values.replicaCount) 1) }}
{{- fail "restore with replicaCount=1; then remove the values of restore, and raise replicaCount" }}
{{- end }}
