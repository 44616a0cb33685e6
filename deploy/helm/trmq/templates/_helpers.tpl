{{/* `helm upgrade --reuse-values` keeps the defaults of the older chart. So each template must work without the values that were added
since the first release, and repeats their defaults. */}}

{{- define "trmq.selector" -}}
app.kubernetes.io/name: trmq
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The label `trmq_release` of the metrics. The cluster's name cannot serve: clients, tools and the stores' topics know it. */}}
{{- define "trmq.release" -}}
{{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}

{{/* Labels or annotations as JSON. Kubernetes takes only strings, and `--set` makes a boolean of `true`. */}}
{{- define "trmq.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $_ := set $strings $key (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- end }}
{{- toJson $strings }}
{{- end }}

{{- define "trmq.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (.create | default false | ternary $.Release.Name "") }}{{ end }}
{{- end }}

{{- define "trmq.backupClaim" -}}
{{- if (.Values.backup).enabled }}{{ .Values.backup.existingClaim | default (printf "%s-backups" .Release.Name) }}{{ end }}
{{- end }}

{{- define "trmq.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Each name server by its own name, so that a new connection finds a pod that has moved. */}}
{{- define "trmq.nameServers" -}}
{{- $name := printf "%s-namesrv" .Release.Name }}
{{- range $index := until (int .Values.namesrv.replicas) }}
{{- if $index }};{{ end }}{{ $name }}-{{ $index }}.{{ $name }}.{{ include "trmq.domain" $ }}:9876
{{- end }}
{{- end }}
