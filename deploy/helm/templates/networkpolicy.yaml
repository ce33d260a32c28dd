{{- if .Values.networkPolicy.enabled -}}
{{- $nodes := include "octopii.selectorLabels" (list . "node") | fromYaml -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "octopii.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "node") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- toYaml $nodes | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5001}, {port: 8001}]
      from:
        - podSelector:
            matchLabels: {{- omit $nodes "app.kubernetes.io/component" | toYaml | nindent 14 }}
        {{- with .Values.networkPolicy.from }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
