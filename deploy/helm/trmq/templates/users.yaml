{{- with $name := include "trmq.generatedSecret" . }}
{{- $secret := randAlphaNum 32 }}
{{- $new := dict
  "TRMQ_AUTHENTICATION_ENABLED" "true"
  "TRMQ_AUTHORIZATION_ENABLED" "true"
  "TRMQ_INIT_AUTHENTICATION_USER" (dict "username" "root" "password" (randAlphaNum 32) | toJson)
  "TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS" (dict "accessKey" "brokers" "secretKey" $secret | toJson)
  "TRMQ_METRICS_TOKEN" (randAlphaNum 32)
  "TRMQ_ACCESS_KEY" "brokers"
  "TRMQ_SECRET_KEY" $secret
}}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace $name).data | default dict }}
{{- range $key, $value := $new }}
{{- $data = merge $data (dict $key (b64enc $value)) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "trmq.selector" $ | fromYaml | toJson }}
  annotations: {helm.sh/resource-policy: keep}  # as the volumes stay, whose stored passwords need the brokers' secret
immutable: true  # `helm template` cannot read this Secret, and draws other passwords each time
data: {{ toJson $data }}
{{- end }}
