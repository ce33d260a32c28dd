{{- if .Values.tls.issuerRef }}
{{- range $component, $enabled := dict "node" true "worker" .Values.workers.enabled "backup" .Values.backup.enabled }}
{{- if $enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "octopii.fullname" $ }}-{{ $component }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list $ $component) | nindent 4 }}
spec:
  secretName: {{ include "octopii.tlsSecretName" (list $ $component) | quote }}
  issuerRef: {{- toYaml $.Values.tls.issuerRef | nindent 4 }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  dnsNames:
    - {{ include "octopii.certificateName" (list $ $component) | quote }}
    {{- if eq $component "node" }}
    # HTTP clients compare the name that they have dialled.
    - {{ include "octopii.host" $ }}
  usages: [digital signature, server auth, client auth]
    {{- else }}
  usages: [digital signature, client auth]
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
