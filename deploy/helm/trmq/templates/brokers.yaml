{{- range $group := .Values.broker.groups }}
{{- $name := printf "%s-broker-%s" $.Release.Name $group }}
{{- $domain := printf "%s.%s" $name (include "trmq.domain" $) }}
{{- $voters := list }}
{{- range until (int $.Values.broker.voters) }}
{{- $voters = append $voters (printf "n%d-%s-%d.%s:40911" . $name . $domain) }}
{{- end }}
{{- /* A pod may get the former IP address of another release's pod, so dLegerGroup names the release too. */}}
{{- $args := list
  "serve"
  (printf "--broker-name=%s" $group)
  "--voter=n$(POD_INDEX)"
  (printf "--voters=%s" (join ";" $voters))
  (printf "--set=dLegerGroup=%s_%s" $.Release.Namespace $name)
  (printf "--set=brokerIP1=%s-$(POD_INDEX).%s" $name $domain)
}}
{{- if eq (include "trmq.protection" $) "off" }}
{{- $args = append $args "--no-users" }}
{{- end }}
{{- $ports := dict "broker" 10911 "replication" 10912 "votes" 40911 }}
{{- if $.Values.grpc.enabled }}
{{- $args = append $args "--grpc-port=8081" }}
{{- $ports = set $ports "grpc" 8081 }}
{{- end }}
{{- include "trmq.servers" (dict
  "root" $
  "own" $.Values.broker
  "name" $name
  "labels" (dict "app.kubernetes.io/component" "broker" "trmq/group" $group)
  "policy" "Parallel"
  "replicas" $.Values.broker.voters
  "args" $args
  "ports" $ports
  "protection" (dict "prefix" "TRMQ_" "generated" (include "trmq.generatedKeys" $ | fromJsonArray))
  "preStopSeconds" (and $.Values.grpc.enabled (dig "preStopSeconds" 10 $.Values.grpc) | int)
  "backupClaim" (include "trmq.backupClaim" $)
) }}
{{- end }}
