{{/* What the pods of brokers, name servers, proxies and the console share. Each takes `root`, `own` (its part of the values) and `labels`. */}}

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
{{- if or .preferred (ne .root.Values.antiAffinity "required") }}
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

{{/* The arguments for the metrics, and for the keys of `config`. */}}
{{- define "trmq.settings" -}}
- --metrics-port=5557
{{- $config := deepCopy (.own.config | default dict) }}
{{- $release := printf "trmq_release:%s" (include "trmq.release" .root) }}
{{- range $key, $value := set $config "metricsLabelExtra" $release }}
- {{ printf "--set=%s=%s" $key (include "trmq.configValue" $value) | quote }}
{{- end }}
{{- end }}

{{/* Returns a value of `config` as the text of an argument or a variable. Without toJson, Helm writes a large number as 1e+06. */}}
{{- define "trmq.configValue" -}}
{{ kindIs "string" . | ternary . (toJson .) | replace "$" "$$" }}
{{- end }}

{{- define "trmq.probes" -}}
livenessProbe:  # it answers during the recovery of a store too
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 12
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 5
  timeoutSeconds: 5
{{- end }}

{{/* The variables of a container. `protection` holds its arguments for "trmq.protectingVariables", if it has any. */}}
{{- define "trmq.env" -}}
- name: NAMESRV_ADDR
  value: {{ include "trmq.nameServers" .root | quote }}
{{- with .protection }}
{{- range include "trmq.protectingVariables" (set (set (deepCopy .) "root" $.root) "own" $.own) | fromJsonArray }}
- {{ toJson . }}
{{- end }}
{{- end }}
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
