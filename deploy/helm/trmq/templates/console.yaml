{{- if (.Values.console).enabled }}
{{- $name := printf "%s-console" .Release.Name }}
{{- $labels := merge (dict "app.kubernetes.io/component" "console") (include "trmq.selector" . | fromYaml) }}
{{- $pod := dict "root" . "own" .Values.console "labels" $labels }}
{{- $short := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := list $name $short (printf "%s.svc" $short) (printf "%s.%s" $name (include "trmq.domain" .)) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  selector: {{ toJson $labels }}
  ports:
    - {name: http, port: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  replicas: 1  # it keeps logins and history in memory
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      {{- include "trmq.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "trmq.podSpec" $pod | nindent 6 }}
      affinity: {{ toJson (.Values.console.affinity | default dict) }}
      containers:
        - {{- include "trmq.container" $pod | nindent 10 }}
          args:
            - console
            - --bind=0.0.0.0
            - {{ concat $hosts (.Values.console.hosts | default list) | join "," | printf "--allow-host=%s" | quote }}
            {{- $login := include "trmq.brokerKey" (dict "root" . "key" "CONSOLE_LOGIN_REQUIRED") | fromJson }}
            {{- if or (eq (include "trmq.protection" .) "off") (eq (toString $login.value) "false") }}
            - --no-users
            {{- else }}
            - --require-login
            {{- end }}
            {{- if .Values.console.allowChanges }}
            - --allow-changes
            {{- end }}
            {{- if .Values.console.allowDeletions }}
            - --allow-deletions
            {{- end }}
            {{- if .Values.console.readOnly }}
            - --read-only
            {{- end }}
          env:
            {{- include "trmq.env" $pod | nindent 12 }}
            {{- $secret := include "trmq.generatedSecret" . }}
            {{- if and $secret (not .Values.console.envSecret) (not (hasKey (include "trmq.variables" $pod | fromJson) "TRMQ_ACCESS_KEY")) }}
            {{- range list "TRMQ_ACCESS_KEY" "TRMQ_SECRET_KEY" }}
            - {name: {{ . }}, valueFrom: {secretKeyRef: {name: {{ $secret }}, key: {{ . }}}}}
            {{- end }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            {{- include "trmq.volumeMounts" $pod | nindent 12 }}
      volumes:
        {{- include "trmq.volumes" $pod | nindent 8 }}
{{- end }}
