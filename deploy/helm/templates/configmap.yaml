apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "octopii.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "node") | nindent 4 }}
data:
  # The list is here and not in the pod template, so that scaling restarts no node.
  members: {{ include "octopii.members" . | quote }}
  node.toml: {{ .Values.config | quote }}
