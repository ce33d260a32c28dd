apiVersion: v1
kind: Service
metadata:
  name: {{ include "octopii.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "node") | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "octopii.selectorLabels" (list . "node") | nindent 4 }}
  ports:
    - {name: octopii, port: 5001, targetPort: octopii, appProtocol: tcp}
    - {name: http, port: 8001, targetPort: http, appProtocol: {{ .Values.tls.enabled | ternary "https" "http" }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "octopii.fullname" . }}-headless
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "octopii.labels" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # A node becomes ready only after the others have found it by its name.
  publishNotReadyAddresses: true
  selector: {{- include "octopii.selectorLabels" (list . "node") | nindent 4 }}
  ports:
    - {name: octopii, port: 5001, targetPort: octopii, appProtocol: tcp}
    - {name: http, port: 8001, targetPort: http, appProtocol: {{ .Values.tls.enabled | ternary "https" "http" }}}
