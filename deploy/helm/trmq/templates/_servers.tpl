{{/* A StatefulSet with its Service and its disruption budget. `own` is the server's part of the values.
Kubernetes refuses an upgrade that changes the set's selector, serviceName, podManagementPolicy or volumeClaimTemplates. */}}
{{- define "trmq.servers" }}
{{- $values := .root.Values }}
{{- $labels := merge .labels (include "trmq.selector" .root | fromYaml) | toJson }}
{{- if gt (len .name) 52 }}
{{- fail (printf "%s is too long for a StatefulSet, whose name has at most 52 characters: shorten the release or the group" .name) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  labels: {{ $labels }}
  {{- with .serviceAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the servers need each other to become ready
  selector: {{ $labels }}
  ports:
    {{- range $name, $port := .ports }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ .name }}
  replicas: {{ .replicas }}
  podManagementPolicy: {{ .policy }}  # Parallel for voters, because the first election needs all
  minReadySeconds: 35  # brokers register, and Java's clients poll their routes, every 30 s
  selector:
    matchLabels: {{ $labels }}
  template:
    {{- $pod := dict "root" .root "own" .own "labels" (fromJson $labels) "protection" .protection }}
    metadata:
      {{- include "trmq.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "trmq.podSpec" $pod | nindent 6 }}
      {{- /* Kubernetes counts the time of preStop too. */}}
      terminationGracePeriodSeconds: {{ add (dig "terminationGracePeriodSeconds" 60 .own) .preStopSeconds }}
      affinity: {{ include "trmq.affinity" $pod }}
      {{- if ne (toString $values.zoneSpread) "none" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq (toString $values.zoneSpread) "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{ $labels }}
      {{- end }}
      containers:
        - {{- include "trmq.container" $pod | nindent 10 }}
          args:
            {{- range .args }}
            - {{ quote . }}
            {{- end }}
            {{- include "trmq.settings" $pod | nindent 12 }}
          env:
            - name: POD_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            {{- include "trmq.env" $pod | nindent 12 }}
          ports:
            - {name: metrics, containerPort: 5557}
            {{- range $name, $port := .ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          {{- include "trmq.probes" $pod | nindent 10 }}
          {{- with .preStopSeconds }}
          lifecycle:
            preStop:  # the action `sleep` needs Kubernetes 1.30
              exec: {command: [sleep, {{ quote . }}]}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/trmq}
            {{- if .backupClaim }}
            - {name: backups, mountPath: /var/backups/trmq}
            {{- end }}
            {{- include "trmq.volumeMounts" $pod | nindent 12 }}
      volumes:
        {{- with .backupClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- include "trmq.volumes" $pod | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .own.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .own.storage.size }}}
{{- end }}
