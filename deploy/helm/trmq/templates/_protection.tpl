{{/* Implements the value `protection`, which values.yaml describes. */}}

{{/* Returns the state of the release:
  on        It is protected.
  no-users  It becomes protected with the first upgrade that finds users.
  off       It was installed without protection, or the user has switched that off, or Helm cannot see whether it exists.
The annotation trmq/protection of the name servers' Service keeps the first two states for the next upgrade. */}}
{{- define "trmq.protection" -}}
{{- $choice := include "trmq.protectionChoice" . }}
{{- $former := "off" }}
{{- if eq $choice "auto" }}
{{- $former = include "trmq.formerProtection" . }}
{{- end }}
{{- if and (ne $choice "on") (eq $former "off") -}}
off
{{- else }}
{{- $hasUsers := include "trmq.hasUsers" . }}
{{- if and (eq $hasUsers "false") (eq $choice "on") }}
{{- fail "protection=on needs brokers with users: set authenticationEnabled=true in broker.envSecret, broker.env or broker.config" }}
{{- else if eq $hasUsers "false" -}}
no-users
{{- else if or (eq $hasUsers "true") (eq $choice "on") (eq $former "on") -}}
on
{{- else }}
{{- fail (print
  "the chart cannot read whether the brokers have users (authenticationEnabled): create their Secret first, "
  "or set protection=on if they have users, and protection=off if they have none"
) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Returns `auto`, `on` or `off`. In a file of values, YAML reads the last two as booleans. */}}
{{- define "trmq.protectionChoice" -}}
{{- $value := .Values.protection }}
{{- if kindIs "bool" $value }}{{ ternary "on" "off" $value }}{{ else }}{{ $value | default "auto" }}{{ end }}
{{- end }}

{{/* Returns the state before this upgrade. A new installation begins with `no-users`. */}}
{{- define "trmq.formerProtection" -}}
{{- $service := lookup "v1" "Service" .Release.Namespace (printf "%s-namesrv" .Release.Name) }}
{{- if $service }}
{{- dig "metadata" "annotations" "trmq/protection" "off" $service }}
{{- else if lookup "v1" "Service" .Release.Namespace "" }}{{/* With a connection, even an empty list is an object. */ -}}
no-users
{{- else -}}
off
{{- end }}
{{- end }}

{{/* Returns the variables that protect a pod, as a JSON list. Takes `root`, `own` (the pod's part of the values), and:
  prefix     that of the server's variables
  defaults   keys with their values
  required   keys whose values the pod takes from the brokers
  optional   the same for keys that the brokers may lack

The user's own values must win, also those in a Secret that Helm cannot read. So these are variables and no flags, and their keys have no
underscores: of several spellings a server takes the last in sorted order, and this one is the first. */}}
{{- define "trmq.protectingVariables" -}}
{{- $variables := list }}
{{- if eq (include "trmq.protection" .root) "on" }}
{{- range $key, $value := .defaults }}
{{- $variables = append $variables (dict "name" (print $.prefix (replace "_" "" $key)) "value" $value) }}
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
{{- $found := include "trmq.brokerKey" . | fromJson }}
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
