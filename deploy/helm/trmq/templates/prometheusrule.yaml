{{- if (.Values.prometheusRule).enabled }}
{{- if not .Values.podMonitor.enabled }}
{{- fail "prometheusRule.enabled needs podMonitor.enabled, whose labels the rules use" }}
{{- end }}
{{- /* Each release alerts only for itself, or two releases would raise each alert twice. */}}
{{- $own := printf `and on (trmq_release) label_replace(vector(1), "trmq_release", %q, "", "")` (include "trmq.release" .) }}
{{- $spec := .Files.Get "alerts.yml" | fromYaml }}
{{- $names := list }}
{{- $without := .Values.prometheusRule.without | default list }}
{{- range $group := $spec.groups }}
{{- $rules := list }}
{{- range .rules }}
{{- $names = append $names .alert }}
{{- if not (has .alert $without) }}
{{- $rules = append $rules (set . "expr" (printf "(%s) %s" .expr $own)) }}
{{- end }}
{{- end }}
{{- $_ := set $group "rules" $rules }}
{{- end }}
{{- range $without }}
{{- if not (has . $names) }}
{{- fail (printf "prometheusRule.without: %s is none of %s" . (join ", " $names)) }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "trmq.strings" (merge (include "trmq.selector" . | fromYaml) (.Values.prometheusRule.labels | default dict)) }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- end }}
