{{/* A Deployment that keeps nothing, with its Service and its disruption budget: the proxy, or HAProxy. `own` is its part of the values,
`ports` are those of the Service by their names, and `container` and `volumes` are YAML. */}}
{{- define "trmq.entrance" }}
{{- $name := printf "%s-%s" .root.Release.Name .component }}
{{- $labels := merge (dict "app.kubernetes.io/component" .component) (include "trmq.selector" .root | fromYaml) }}
{{- $pod := dict "root" .root "own" .own "labels" $labels }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
  annotations: {{ include "trmq.strings" .own.annotations }}
spec:
  type: {{ .own.serviceType | default "ClusterIP" }}
  {{- range $key := list "loadBalancerClass" "loadBalancerSourceRanges" "externalTrafficPolicy" }}
  {{- with get $.own $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector: {{ toJson $labels }}
  ports:
    {{- range $name, $port := .ports }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $labels }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  replicas: {{ .own.replicas | default 2 }}
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      {{- include "trmq.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "trmq.podSpec" $pod | nindent 6 }}
      {{- /* Not required: an update starts a new pod before it stops an old one. */}}
      affinity: {{ include "trmq.affinity" (merge (dict "preferred" true) $pod) }}
      containers:
        - {{- .container | nindent 10 }}
          lifecycle:
            preStop:  # it serves on until the Service has dropped it
              exec: {command: [sleep, "10"]}
      volumes:
        {{- .volumes | nindent 8 }}
{{- end }}

{{/* Brokers that trust the pods' network must get a header on each connection. Else a client could send its own. */}}
{{- define "trmq.sendsProxyProtocol" -}}
{{- if (.Values.broker.config).proxyProtocolTrustedAddresses }}true{{ end }}
{{- end }}
