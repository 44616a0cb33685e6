{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "trmq.serviceAccount" . | quote }}
  labels:
    {{- include "trmq.selector" . | nindent 4 }}
  annotations: {{ include "trmq.strings" .Values.serviceAccount.annotations }}
{{- end }}
