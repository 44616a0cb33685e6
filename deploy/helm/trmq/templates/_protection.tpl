{{/* Implements the value `protection`, which values.yaml describes. */}}

{{/* Returns `on` if all servers of the release check users, and `off` if the user has declined that. */}}
{{- define "trmq.protection" -}}
{{- $choice := include "trmq.protectionChoice" . }}
{{- $hasUsers := include "trmq.hasUsers" . }}
{{- if and (eq $choice "on") (eq $hasUsers "false") }}
{{- fail "protection=on needs brokers with users: remove authenticationEnabled=false from broker.envSecret, broker.env or broker.config" }}
{{- else if or (eq $choice "off") (eq $hasUsers "false") -}}
off
{{- else if and (eq $choice "auto") (include "trmq.isSecretUnknown" .) (include "trmq.canLook" .) (eq $hasUsers "unknown") }}
{{- fail (print
  "the chart cannot read whether the brokers have users (authenticationEnabled): create their Secret first, "
  "or set protection=on if they have users, and protection=off if they have none"
) }}
{{- else if and (eq $choice "auto") (eq $hasUsers "unset") (include "trmq.runsWithoutUsers" .) }}
{{- fail (print
  "this release runs without users, and new users would lock its clients out: "
  "set protection=off to keep it open, or protection=on to get generated users"
) }}
{{- else -}}
on
{{- end }}
{{- end }}

{{/* Returns `true` if Helm has a connection. Then even an empty list is an object. */}}
{{- define "trmq.canLook" -}}
{{- if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* Returns `true` if the release exists, and does not have generated users. */}}
{{- define "trmq.runsWithoutUsers" -}}
{{- $service := lookup "v1" "Service" .Release.Namespace (printf "%s-namesrv" .Release.Name) }}
{{- if and $service (ne (dig "metadata" "annotations" "trmq/users" "" $service) "generated") }}true{{ end }}
{{- end }}

{{/* Returns the name of the Secret with the generated users, or nothing if the chart generates none. */}}
{{- define "trmq.generatedSecret" -}}
{{- if and (eq (include "trmq.hasUsers" .) "unset") (eq (include "trmq.protection" .) "on") }}{{ .Release.Name }}-generated-users{{ end }}
{{- end }}

{{/* Returns the keys in that Secret, as a JSON list. */}}
{{- define "trmq.generatedKeys" -}}
["AUTHENTICATION_ENABLED", "AUTHORIZATION_ENABLED", "INIT_AUTHENTICATION_USER", "INNER_CLIENT_AUTHENTICATION_CREDENTIALS", "METRICS_TOKEN"]
{{- end }}

{{/* Like "trmq.brokerKey", but a key that the user has not given may be a generated one. */}}
{{- define "trmq.effectiveKey" -}}
{{- $found := include "trmq.brokerKey" . | fromJson }}
{{- $secret := include "trmq.generatedSecret" .root }}
{{- if and (not $found) $secret (include "trmq.generatedKeys" . | fromJsonArray | has .key) }}
{{- $found = dict "valueFrom" (dict "secretKeyRef" (dict "name" $secret "key" (print "TRMQ_" .key))) }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* Returns `auto`, `on` or `off`. In a file of values, YAML reads the last two as booleans. */}}
{{- define "trmq.protectionChoice" -}}
{{- $value := .Values.protection }}
{{- if kindIs "bool" $value }}{{ ternary "on" "off" $value }}{{ else }}{{ $value | default "auto" }}{{ end }}
{{- end }}

{{/* Returns the variables that protect a pod, as a JSON list. Takes `root`, `own` (the pod's part of the values), and:
  prefix     that of the server's variables
  generated  keys that the pod takes from the generated Secret, if there is one
  required   keys whose values the pod takes from the brokers
  optional   the same for keys that the brokers may lack

The user's own values must win, also those in a Secret that Helm cannot read. So these are variables and no flags, and their keys have no
underscores: of several spellings a server takes the last in sorted order, and this one is the first. */}}
{{- define "trmq.protectingVariables" -}}
{{- $variables := list }}
{{- if eq (include "trmq.protection" .root) "on" }}
{{- with $secret := include "trmq.generatedSecret" .root }}
{{- range $key := $.generated }}
{{- $source := dict "secretKeyRef" (dict "name" $secret "key" (print "TRMQ_" $key)) }}
{{- $variables = append $variables (dict "name" (print $.prefix (replace "_" "" $key)) "valueFrom" $source) }}
{{- end }}
{{- end }}
{{- $required := .required | default list }}
{{- range $key := concat $required (.optional | default list) }}
{{- $copy := dict "root" $.root "key" $key "name" (print $.prefix (replace "_" "" $key)) "isOptional" (not (has $key $required)) }}
{{- $variables = concat $variables (include "trmq.copyOfBrokerKey" $copy | fromJsonArray) }}
{{- end }}
{{- $ofUser := include "trmq.variables" . | fromJson }}
{{- range $variable := $variables }}
{{- if hasKey $ofUser $variable.name }}
{{- $variables = without $variables $variable }}
{{- end }}
{{- end }}
{{- end }}
{{- uniq $variables | toJson }}
{{- end }}

{{/* Returns the variables that give another pod the brokers' value of a key, as a JSON list. Takes `root`, `key`, `isOptional`, and the
`name` of the new variable. */}}
{{- define "trmq.copyOfBrokerKey" -}}
{{- $secret := .root.Values.broker.envSecret }}
{{- $found := include "trmq.effectiveKey" . | fromJson }}
{{- if and (not $found) (not .isOptional) (not (include "trmq.isSecretUnknown" .root)) }}
{{- fail (printf "protection needs TRMQ_%s: add it to broker.envSecret, or set protection=off" .key) }}
{{- end }}
{{- if and (not $found) $secret }}
{{- $found = dict "valueFrom" (dict "secretKeyRef" (dict "name" $secret "key" (print "TRMQ_" .key))) }}
{{- end }}
{{- $reference := ($found.valueFrom).secretKeyRef }}
{{- if and .isOptional $reference (eq $reference.name $secret) }}
{{- /* The key comes and goes during a change of a password, without an upgrade. */}}
{{- $_ := set $reference "optional" true }}
{{- end }}
{{- if $found }}
{{- include "trmq.copyOfVariable" (dict "root" .root "name" .name "source" $found "key" .key) }}
{{- else -}}
[]
{{- end }}
{{- end }}

{{/* Returns a variable of the brokers under a new `name`, as a JSON list. Takes also `root`, its `source`, and its `key` for errors.
If the value has references such as $(PASSWORD), the list begins with copies of those variables, such as BROKER_PASSWORD. */}}
{{- define "trmq.copyOfVariable" -}}
{{- $broker := .root.Values.broker }}
{{- $known := include "trmq.variables" (dict "root" .root "own" $broker) | fromJson }}
{{- $problem := printf "the chart cannot copy TRMQ_%s from broker.env: move it to broker.envSecret, or set protection=off" .key }}
{{- $variables := list }}
{{- $value := "" }}
{{- range $part := regexFindAll `(?s)\$\$|\$\([^)]+\)|.` (.source.value | default "" | toString) -1 }}
{{- if hasPrefix "$(" $part }}
{{- $name := trimPrefix "$(" $part | trimSuffix ")" }}
{{- $source := get $known $name }}
{{- if and (not $source) (include "trmq.isSecretUnknown" $.root) }}
{{- $source = dict "valueFrom" (dict "secretKeyRef" (dict "name" $broker.envSecret "key" $name)) }}
{{- end }}
{{- if $source }}
{{- if $source.value | default "" | toString | replace "$$" "" | contains "$(" }}
{{- fail $problem }}
{{- end }}
{{- $variables = append $variables (merge (dict "name" (print "BROKER_" $name)) $source) }}
{{- $part = printf "$(BROKER_%s)" $name }}
{{- end }}
{{- end }}
{{- $value = print $value $part }}
{{- end }}
{{- $copy := .source.valueFrom | empty | ternary (dict "value" $value) .source }}
{{- range $source := append $variables $copy }}
{{- if omit ($source.valueFrom | default dict) "secretKeyRef" "configMapKeyRef" }}
{{- fail $problem }}
{{- end }}
{{- end }}
{{- append $variables (merge (dict "name" .name) $copy) | toJson }}
{{- end }}

{{/* Returns the place of the token that a scrape needs, as a JSON object with the `name` and the `key` of a Secret. Or nothing. */}}
{{- define "trmq.metricsToken" -}}
{{- $found := include "trmq.effectiveKey" (dict "root" . "key" "METRICS_TOKEN") | fromJson }}
{{- $required := include "trmq.brokerKey" (dict "root" . "key" "METRICS_TOKEN_REQUIRED") | fromJson }}
{{- $hasUsers := or (eq (include "trmq.protection" .) "on") (eq (include "trmq.hasUsers" .) "true") }}
{{- if ($found.valueFrom).secretKeyRef }}
{{- pick $found.valueFrom.secretKeyRef "name" "key" | toJson }}
{{- else if and (or $found $hasUsers) (ne (toString $required.value) "false") }}
{{- if or $found (not (include "trmq.isSecretUnknown" .)) }}
{{- fail "the brokers serve metrics only with a token, which podMonitor must read from a Secret: add TRMQ_METRICS_TOKEN to broker.envSecret" }}
{{- end }}
{{- dict "name" .Values.broker.envSecret "key" "TRMQ_METRICS_TOKEN" | toJson }}
{{- end }}
{{- end }}
