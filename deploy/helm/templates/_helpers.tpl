{{/* Names */}}

{{- define "octopii.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The name of a CronJob has at most 52 characters, and "-backup" takes 7. */}}
{{- define "octopii.fullname" -}}
{{- $name := include "octopii.name" . }}
{{- $joined := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- .Values.fullnameOverride | default $joined | trunc 45 | trimSuffix "-" }}
{{- end }}

{{- define "octopii.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS name of the Service for clients. */}}
{{- define "octopii.host" -}}
{{ include "octopii.fullname" . }}.{{ include "octopii.domain" . }}
{{- end }}

{{/* The domain in which each node has a name. */}}
{{- define "octopii.nodeDomain" -}}
{{ include "octopii.fullname" . }}-headless.{{ include "octopii.domain" . }}
{{- end }}

{{/* The address of one member. Takes (list $ ORDINAL). */}}
{{- define "octopii.member" -}}
{{ include "octopii.fullname" (first .) }}-{{ last . }}.{{ include "octopii.nodeDomain" (first .) }}:5001
{{- end }}

{{- define "octopii.members" -}}
{{- range $ordinal := until (int .Values.replicaCount) }}
{{- if $ordinal }},{{ end }}{{ include "octopii.member" (list $ $ordinal) }}
{{- end }}
{{- end }}

{{/* Labels. Both take (list $ COMPONENT). */}}

{{- define "octopii.selectorLabels" -}}
app.kubernetes.io/name: {{ include "octopii.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "octopii.labels" -}}
{{- $ := first . -}}
{{ include "octopii.selectorLabels" . }}
app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* TLS. Both take (list $ COMPONENT), which is node, worker or backup. */}}

{{- define "octopii.certificateName" -}}
{{- $ := first . }}
{{- if eq (last .) "node" -}}
*.{{ include "octopii.nodeDomain" $ }}
{{- else -}}
{{ include "octopii.fullname" $ }}-{{ last . }}.{{ include "octopii.domain" $ }}
{{- end }}
{{- end }}

{{- define "octopii.tlsSecretName" -}}
{{- $ := first . }}
{{- $given := dict "node" $.Values.tls.secretName "worker" $.Values.workers.tlsSecretName "backup" $.Values.backup.tlsSecretName }}
{{- get $given (last .) | default (printf "%s-%s-tls" (include "octopii.fullname" $) (last .)) }}
{{- end }}

{{/* What all pods have in common */}}

{{/* Takes (list $ COMPONENT VALUES). No version is among the labels: a new chart alone should restart nothing. */}}
{{- define "octopii.podLabels" -}}
{{ merge (include "octopii.selectorLabels" (initial .) | fromYaml) (last .).podLabels | toYaml }}
{{- end }}

{{/* Takes (list $ VALUES). */}}
{{- define "octopii.pod" -}}
{{- $ := first . -}}
automountServiceAccountToken: false
# A Service named octopii would set OCTOPII_PORT, and one named octopii-tls further variables with our prefix.
enableServiceLinks: false
securityContext: {{- toYaml $.Values.podSecurityContext | nindent 2 }}
{{- with $.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "affinity" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes (list $ VALUES). The lists `env` and `volumeMounts` follow it. */}}
{{- define "octopii.container" -}}
{{- $ := first . }}
{{- $image := $.Values.image }}
{{- if $image.digest -}}
image: {{ printf "%s@%s" $image.repository $image.digest | quote }}
{{- else -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default $.Chart.AppVersion) | quote }}
{{- end }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext: {{- toYaml $.Values.securityContext | nindent 2 }}
resources: {{- toYaml (last .).resources | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- with (last .).extraEnvFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* How a client finds the cluster. Takes (list $ HOST). */}}
{{- define "octopii.clientEnv" -}}
{{- $ := first . -}}
- {name: OCTOPII_CLUSTER, value: "{{ last . }}:5001"}
{{- if $.Values.tls.enabled }}
- {name: OCTOPII_TLS_CA, value: /etc/octopii/tls/ca.crt}
- {name: OCTOPII_TLS_CERT, value: /etc/octopii/tls/tls.crt}
- {name: OCTOPII_TLS_KEY, value: /etc/octopii/tls/tls.key}
- {name: OCTOPII_TLS_NODE_NAMES, value: {{ include "octopii.certificateName" (list $ "node") | quote }}}
{{- end }}
{{- end }}

{{- define "octopii.volumeMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .Values.tls.enabled }}
- {name: tls, mountPath: /etc/octopii/tls, readOnly: true}
{{- end }}
{{- end }}

{{/* Takes (list $ COMPONENT). The scale hook borrows the nodes' certificate, which this upgrade may have yet to create. */}}
{{- define "octopii.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- if (first .).Values.tls.enabled }}
- name: tls
  secret:
    {{- $isHook := eq (last .) "scale" }}
    secretName: {{ include "octopii.tlsSecretName" (list (first .) ($isHook | ternary "node" (last .))) | quote }}
    optional: {{ $isHook }}
    # 0440: Octopii refuses a key that everyone can read.
    defaultMode: 288
    # With these, a secret that lacks one is reported by its name.
    items:
      - {key: ca.crt, path: ca.crt}
      - {key: tls.crt, path: tls.crt}
      - {key: tls.key, path: tls.key}
{{- end }}
{{- end }}

{{/* The seconds of stop_timeout in the nodes' settings. Helm reads TOML only from 3.17 on, and never its units. */}}
{{- define "octopii.stopTimeout" -}}
{{- $line := regexFind `(?m)^[ \t]*["']?stop_timeout["']?[ \t]*=[^#\n]*` .Values.config | default "=60" }}
{{- $value := splitList "=" $line | last | trim | trimAll `"'` }}
{{- if not (regexMatch `^[1-9][0-9]*(s|m|min|h)?$` $value) }}
{{- fail (printf "write stop_timeout in config as whole seconds, or like \"90s\" or \"5m\", not %s" $value) }}
{{- end }}
{{- mul (regexFind `^[0-9]+` $value) (get (dict "" 1 "s" 1 "m" 60 "min" 60 "h" 3600) (regexFind `[a-z]*$` $value)) }}
{{- end }}
