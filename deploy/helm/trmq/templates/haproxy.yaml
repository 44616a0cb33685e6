{{/* deploy/haproxy/haproxy.cfg explains the settings. */}}
{{- define "trmq.haproxyFile" -}}
global
    maxconn 8000

resolvers cluster
    parse-resolv-conf
    hold valid 1s

defaults
    mode tcp
    timeout client 150s
    timeout server 150s
    timeout check 1s
    timeout connect 250ms
    retries 20
    option redispatch 1
    default-server resolvers cluster init-addr libc,none

frontend election
    bind 127.0.0.1:10900
    tcp-request connection reject

listen names
    bind :9876
    {{- range $index, $address := include "trmq.nameServers" . | splitList ";" }}
    server names-{{ $index }} {{ $address }} check
    {{- end }}
{{- range $index, $group := .Values.broker.groups }}
{{- $name := printf "%s-broker-%s" $.Release.Name $group }}

listen group-{{ $group }}
    bind :{{ add 10911 (mul 10 $index) }}
    bind :{{ add 10909 (mul 10 $index) }}
    option httpchk GET /master
    default-server check port 5557 inter 200ms fall 1 rise 1 on-marked-down shutdown-sessions
    {{- if include "trmq.sendsProxyProtocol" $ }} send-proxy-v2{{ end }}
    {{- range until (int $.Values.broker.voters) }}
    server n{{ . }} {{ $name }}-{{ . }}.{{ $name }}.{{ include "trmq.domain" $ }}:10911
    {{- end }}
    option nolinger
    server election 127.0.0.1:10900 backup no-check ssl verify none
{{- end }}
{{ end }}

{{- define "trmq.haproxyContainer" -}}
name: haproxy
image: {{ .own.image | default "docker.io/library/haproxy:2.6" | quote }}
command: [haproxy, -db, -f, /etc/haproxy/haproxy.cfg]
env:  # a changed file restarts the pods
  - {name: FILE_SHA256, value: {{ include "trmq.haproxyFile" .root | sha256sum | quote }}}
resources: {{ toJson .own.resources }}
securityContext:
  runAsUser: 10001
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
readinessProbe:
  tcpSocket: {port: 9876}
volumeMounts:
  - {name: file, mountPath: /etc/haproxy, readOnly: true}
{{- end }}

{{/* The value of the name servers' key balancerAddresses. */}}
{{- define "trmq.balancers" -}}
{{- $host := .Values.haproxy.advertise | default (printf "%s-haproxy.%s" .Release.Name (include "trmq.domain" .)) }}
{{- range $index, $group := .Values.broker.groups }}{{ if $index }};{{ end }}{{ $group }}={{ $host }}:{{ add 10911 (mul 10 $index) }}{{ end }}
{{- end }}

{{- if (.Values.haproxy).enabled }}
{{- $own := merge (deepCopy .Values.haproxy) (dict "resources" (dict "requests" (dict "cpu" "100m" "memory" "128Mi"))) }}
{{- if and (eq (toString $own.serviceType) "LoadBalancer") (not $own.advertise) }}
{{- fail "clients outside Kubernetes would get an address that they cannot reach: set haproxy.advertise to the balancer's host name" }}
{{- end }}
{{- $ports := dict "namesrv" 9876 }}
{{- range $index, $_ := .Values.broker.groups }}
{{- $_ := set $ports (printf "master-%d" $index) (add 10911 (mul 10 $index)) }}
{{- $_ := set $ports (printf "vip-%d" $index) (add 10909 (mul 10 $index)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-haproxy
  labels:
    {{- include "trmq.selector" . | nindent 4 }}
data:
  haproxy.cfg: |
    {{- include "trmq.haproxyFile" . | nindent 4 }}
{{- $pod := dict "root" . "own" $own }}
{{- include "trmq.entrance" (merge (dict
  "component" "haproxy"
  "ports" $ports
  "container" (include "trmq.haproxyContainer" $pod)
  "volumes" (printf "- {name: file, configMap: {name: %s-haproxy}}" .Release.Name)
) $pod) }}
{{- end }}
