{{- $args := list "namesrv" "--store=/var/lib/trmq/namesrv" }}
{{- if (.Values.haproxy).enabled }}
{{- $args = append $args (printf "--set=balancerAddresses=%s" (include "trmq.balancers" .)) }}
{{- end }}
{{- $protection := dict
  "prefix" "TRMQ_NAMESRV_"
  "required" (list "INNER_CLIENT_AUTHENTICATION_CREDENTIALS")
  "optional" (list
    "SECOND_INNER_CLIENT_AUTHENTICATION_CREDENTIALS"
    "INIT_AUTHENTICATION_USER"
    "SECOND_INIT_AUTHENTICATION_USER"
    "SIGNATURE_NONCE_REQUIRED"
    "METRICS_TOKEN"
    "METRICS_TOKEN_REQUIRED"
  )
}}
{{- if eq (include "trmq.protection" .) "on" }}
{{- /* An image that lacks the key refuses this flag. It would ignore a variable, and serve anybody. */}}
{{- $args = append $args "--set=clusterAuthenticationEnabled=true" }}
{{- else }}
{{- $args = append $args "--no-users" }}
{{- end }}
{{- include "trmq.servers" (dict
  "root" .
  "own" .Values.namesrv
  "name" (printf "%s-namesrv" .Release.Name)
  "labels" (dict "app.kubernetes.io/component" "namesrv")
  "policy" "OrderedReady"
  "replicas" .Values.namesrv.replicas
  "args" $args
  "ports" (dict "namesrv" 9876)
  "protection" $protection
  "serviceAnnotations" (include "trmq.generatedSecret" . | empty | ternary dict (dict "trmq/users" "generated"))
) }}
