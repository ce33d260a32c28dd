{{- if .Values.podDisruptionBudget.enabled -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "octopii.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "node") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "octopii.selectorLabels" (list . "node") | nindent 6 }}
{{- end }}
