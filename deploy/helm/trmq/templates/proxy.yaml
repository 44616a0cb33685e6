{{- define "trmq.proxyContainer" -}}
{{ include "trmq.container" . }}
args:
  - proxy
  - --remoting-port=9876
  {{- /* The address that a client dialled would be that of one pod. */}}
  - {{ .own.advertise | default (printf "%s-proxy.%s" .root.Release.Name (include "trmq.domain" .root)) | printf "--advertise=%s" | quote }}
  {{- if include "trmq.sendsProxyProtocol" .root }}
  - --set=sendProxyProtocol=true
  {{- end }}
  {{- if eq (include "trmq.protection" .root) "off" }}
  - --no-users
  {{- end }}
  {{- include "trmq.settings" . | nindent 2 }}
env:
  {{- include "trmq.env" . | nindent 2 }}
ports:
  - {name: metrics, containerPort: 5557}
{{ include "trmq.probes" . }}
volumeMounts:
  {{- include "trmq.volumeMounts" . | nindent 2 }}
{{- end }}

{{- if (.Values.proxy).enabled }}
{{- $own := merge (deepCopy .Values.proxy) (dict "resources" (dict "requests" (dict "cpu" "500m" "memory" "128Mi"))) }}
{{- if and (eq (toString $own.serviceType) "LoadBalancer") (not $own.advertise) }}
{{- fail "clients outside Kubernetes would get an address that they cannot reach: set proxy.advertise to the balancer's host name" }}
{{- end }}
{{- /* The proxy numbers the groups. A name such as c, shop-c or shop-2 gives its number, and the others take the lowest free ones. */}}
{{- $numbers := list }}
{{- range $group := .Values.broker.groups }}
{{- $last := regexFind "(^|-)([a-z]|[0-9]{1,2})$" $group | trimPrefix "-" }}
{{- if regexMatch "[a-z]" $last }}
{{- $numbers = append $numbers (regexSplit $last "abcdefghijklmnopqrstuvwxyz" 2 | first | len) }}
{{- else if $last }}
{{- $numbers = append $numbers (atoi $last) }}
{{- end }}
{{- end }}
{{- $ports := dict "namesrv" 9876 }}
{{- range $number := concat $numbers (until (len .Values.broker.groups)) ($own.moreGroupNumbers | default list) }}
{{- /* The master and each voter have a port, and a VIP port. */}}
{{- range until (add1 (int $.Values.broker.voters) | mul 2 | int) }}
{{- $port := add 9876 8 (mul 20 $number) . }}
{{- $_ := set $ports (printf "broker-%d" $port) $port }}
{{- end }}
{{- end }}
{{- /* The proxy signs its records of these numbers. It does not get the operator's password. */}}
{{- $protection := dict
  "prefix" "TRMQ_"
  "required" (list "INNER_CLIENT_AUTHENTICATION_CREDENTIALS")
  "optional" (list "METRICS_TOKEN" "METRICS_TOKEN_REQUIRED")
}}
{{- $pod := dict "root" . "own" $own "protection" $protection }}
{{- include "trmq.entrance" (merge (dict
  "component" "proxy"
  "ports" $ports
  "container" (include "trmq.proxyContainer" $pod)
  "volumes" (include "trmq.volumes" $pod)
) $pod) }}
{{- end }}
