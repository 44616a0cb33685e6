{{- /* One claim for all brokers: a StatefulSet that exists cannot get a further claim for each pod. */}}
{{- if and (.Values.backup).enabled (not (.Values.backup).existingClaim) }}
{{- $class := required "backup.enabled needs backup.existingClaim, or a backup.className that offers ReadWriteMany" .Values.backup.className }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "trmq.backupClaim" . }}
  labels:
    {{- include "trmq.selector" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {{ quote $class }}
  resources:
    requests: {storage: {{ .Values.backup.size | default "100Gi" | quote }}}
{{- end }}
