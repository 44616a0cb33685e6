{{/* Finds out which configuration keys the user has given to a server. The templates return JSON. No password leaves a Secret. */}}

{{/* Returns the variables of a pod by their names, each with its `value` or `valueFrom`. Takes `root` and `own`, the pod's part of the
values. Those of envSecret are missing if Helm cannot read that Secret. */}}
{{- define "trmq.variables" -}}
{{- $variables := dict }}
{{- range $name, $_ := include "trmq.secretData" . | fromJson }}
{{- $_ := set $variables $name (dict "valueFrom" (dict "secretKeyRef" (dict "name" $.own.envSecret "key" $name))) }}
{{- end }}
{{- range .own.env }}
{{- $_ := set $variables .name (omit . "name") }}
{{- end }}
{{- toJson $variables }}
{{- end }}

{{/* Returns the data of envSecret, or an empty object. Takes `root` and `own`. */}}
{{- define "trmq.secretData" -}}
{{- $secret := dict }}
{{- with .own.envSecret }}
{{- $secret = lookup "v1" "Secret" $.root.Release.Namespace . }}
{{- end }}
{{- $secret.data | default dict | toJson }}
{{- end }}

{{/* Returns `true` if the brokers have a Secret whose variables are unknown: it is still missing or empty, or Helm has no connection. */}}
{{- define "trmq.isSecretUnknown" -}}
{{- if and .Values.broker.envSecret (eq (include "trmq.secretData" (dict "root" . "own" .Values.broker)) "{}") }}true{{ end }}
{{- end }}

{{/* Returns the `value` or `valueFrom` that the brokers use for a key, or an empty object. Takes `root` and `key`, such as FLUSH_DISK_TYPE.
It follows the broker's rules: case and underscores do not count, the last variable in sorted order wins, and a flag beats them all. */}}
{{- define "trmq.brokerKey" -}}
{{- $broker := .root.Values.broker }}
{{- $plain := replace "_" "" .key }}
{{- $found := dict }}
{{- range $name, $variable := include "trmq.variables" (dict "root" .root "own" $broker) | fromJson }}
{{- if and (upper $name | hasPrefix "TRMQ_") (eq (upper $name | replace "_" "") (print "TRMQ" $plain)) }}
{{- $found = $variable }}
{{- end }}
{{- end }}
{{- range $key, $value := $broker.config }}
{{- if eq (upper $key | replace "_" "") $plain }}
{{- $found = dict "value" (include "trmq.configValue" $value) }}
{{- end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* Returns whether the brokers are given users: `true`, `false`, `unknown`, or `unset` if the user's values say nothing. */}}
{{- define "trmq.hasUsers" -}}
{{- $found := include "trmq.brokerKey" (dict "root" . "key" "AUTHENTICATION_ENABLED") | fromJson }}
{{- $text := $found.value | default "" | toString }}
{{- with ($found.valueFrom).secretKeyRef }}
{{- $text = dig "data" .key "" (lookup "v1" "Secret" $.Release.Namespace .name) | b64dec }}
{{- end }}
{{- $text = trim $text | lower }}
{{- if has $text (list "true" "false") }}
{{- $text }}
{{- else if or $found (include "trmq.isSecretUnknown" .) -}}
unknown
{{- else -}}
unset
{{- end }}
{{- end }}
