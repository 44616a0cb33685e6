{{/* What the pods of brokers, name servers and the console share. Each takes `root`, `own` (its part of the values) and `labels`. */}}

{{- define "trmq.podMetadata" -}}
labels: {{ include "trmq.strings" (merge dict .labels (.own.podLabels | default dict)) }}
annotations: {{ include "trmq.strings" .own.podAnnotations }}
{{- end }}

{{- define "trmq.podSpec" -}}
enableServiceLinks: false  # a Service named trmq-... would add variables that look like configuration keys
{{- with include "trmq.serviceAccount" .root }}
serviceAccountName: {{ quote . }}
{{- end }}
automountServiceAccountToken: {{ (.root.Values.serviceAccount).mountToken | default false }}
imagePullSecrets: {{ toJson .root.Values.image.pullSecrets }}
nodeSelector: {{ toJson (.own.nodeSelector | default dict) }}
tolerations: {{ toJson (.own.tolerations | default list) }}
securityContext:
  runAsNonRoot: true
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The user's affinity, and the term that keeps the pods of one set apart. */}}
{{- define "trmq.affinity" -}}
{{- $affinity := deepCopy (.own.affinity | default dict) }}
{{- $apart := $affinity.podAntiAffinity | default dict }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" .labels) }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- if ne .root.Values.antiAffinity "required" }}
{{- $key = "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $term = dict "weight" 100 "podAffinityTerm" $term }}
{{- end }}
{{- set $apart $key (append (get $apart $key | default list) $term) | set $affinity "podAntiAffinity" | toJson }}
{{- end }}

{{- define "trmq.container" -}}
name: trmq
image: "{{ .root.Values.image.repository }}:{{ .root.Values.image.tag | default .root.Chart.AppVersion }}"
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
{{- with .own.envSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
resources: {{ toJson (.own.resources | default dict) }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "trmq.env" -}}
- name: NAMESRV_ADDR
  value: {{ include "trmq.nameServers" .root | quote }}
{{- range .own.env }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "trmq.volumeMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .own.filesSecret }}
- {name: files, mountPath: /etc/trmq, readOnly: true}
{{- end }}
{{- range .own.volumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "trmq.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- with .own.filesSecret }}
- name: files
  secret: {secretName: {{ quote . }}}
{{- end }}
{{- range .own.volumes }}
- {{ toJson . }}
{{- end }}
{{- end }}
