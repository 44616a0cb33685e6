{{- $args := list "namesrv" "--store=/var/lib/trmq/namesrv" }}
{{- if (.Values.haproxy).enabled }}
{{- $args = append $args (printf "--set=balancerAddresses=%s" (include "trmq.balancers" .)) }}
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
) }}
