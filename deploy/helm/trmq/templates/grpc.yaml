{{- if .Values.grpc.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-grpc
  labels:
    {{- include "trmq.selector" . | nindent 4 }}
  {{- with .Values.grpc.annotations }}
  annotations: {{ include "trmq.strings" . }}
  {{- end }}
spec:
  type: {{ .Values.grpc.serviceType }}
  sessionAffinity: {{ .Values.grpc.sessionAffinity | default "None" }}
  {{- range $key := list "loadBalancerClass" "loadBalancerSourceRanges" "externalTrafficPolicy" }}
  {{- with get $.Values.grpc $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "trmq.selector" . | nindent 4 }}
    app.kubernetes.io/component: broker
  ports:
    - {name: grpc, port: 8081}
{{- end }}
