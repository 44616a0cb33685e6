{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "trmq.selector" . | fromYaml) .Values.podMonitor.labels | toJson }}
spec:
  jobLabel: app.kubernetes.io/name  # job="trmq"
  selector:
    matchLabels:
      {{- include "trmq.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.podMonitor.interval }}
      {{- with include "trmq.metricsToken" . }}
      authorization: {credentials: {{ . }}}
      {{- end }}
      relabelings:  # a pod keeps its name, but not its address
        - {sourceLabels: [namespace, pod], separator: /, targetLabel: instance}
        - {targetLabel: trmq_release, replacement: {{ include "trmq.release" . | quote }}}  # for `up`, which no server reports
      metricRelabelings:
        - {action: labeldrop, regex: exported_trmq_release}
{{- end }}
