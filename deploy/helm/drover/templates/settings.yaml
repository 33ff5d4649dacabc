{{- $tls := include "drover.value" .Values.tls.mode }}
{{- $settings := dict
  "WEALD_RELAY_HOSTNAME" (required "hostname is required" .Values.hostname)
  "WEALD_RELAY_LISTEN" "0.0.0.0:8443"
  "WEALD_RELAY_OBSERVABILITY_LISTEN" "0.0.0.0:9090"
  "WEALD_RELAY_TLS" $tls
  "DROVER_DATA_DIR" "/data" }}
{{- if eq $tls "file" }}
  {{- $_ := required "tls.mode=file needs tls.secret" .Values.tls.secret }}
  {{- $_ := set $settings "DROVER_TLS_CERT_FILE" "/tls/own/tls.crt" }}
  {{- $_ := set $settings "DROVER_TLS_KEY_FILE" "/tls/own/tls.key" }}
{{- end }}
{{- if .Values.tls.hostsSecret }}
  {{- $_ := set $settings "DROVER_TLS_CERT_DIR" "/tls/hosts" }}
{{- end }}
{{- with .Values.storageUrl }}
  {{- $_ := set $settings "WEALD_RELAY_STORAGE_URL" . }}
{{- end }}
{{- if .Values.cluster.enabled }}
  {{- if not (and .Values.cluster.databaseUrl .Values.storageUrl .Values.existingSecret) }}
    {{- fail "a cluster needs cluster.databaseUrl, storageUrl, and an existingSecret with DROVER_NODE_SECRET" }}
  {{- end }}
  {{- if has $tls (list "acme" "dev") }}
    {{- fail "each node of a cluster would make its own key: use tls.mode=file" }}
  {{- end }}
  {{- $_ := set $settings "WEALD_RELAY_DATABASE_URL" .Values.cluster.databaseUrl }}
{{- end }}
{{- $stated := .Values.settings | default dict }}
{{- if (.Values.trueseal).enabled }}
  {{- if and .Values.cluster.enabled (not .Values.trueseal.secret) }}
    {{- fail "each node of a cluster would make its own TrueSeal key: set trueseal.secret" }}
  {{- end }}
  {{- $_ := set $settings "DROVER_TRUESEAL" "on" }}
  {{- if not (hasKey $stated "TRUESEAL_RELAY_KEYPAIR_PATH") }}
    {{- $_ := set $settings "DROVER_TRUESEAL_KEYPAIR_PATH" (ternary "/data/trueseal.key" "/keys/trueseal/keypair.hex" (empty .Values.trueseal.secret)) }}
  {{- end }}
{{- end }}
{{- if (.Values.hub).enabled }}
  {{- $_ := required "hub.enabled needs hub.secret" .Values.hub.secret }}
  {{- if and (eq $tls "off") (not (hasKey $stated "DROVER_FEDERATION_ALLOW_INSECURE")) }}
    {{- fail "the hub needs TLS: set tls.mode, or behind a TLS proxy settings.DROVER_FEDERATION_ALLOW_INSECURE=on" }}
  {{- end }}
  {{- $_ := set $settings "DROVER_FEDERATION" "on" }}
  {{- $_ := set $settings "DROVER_FEDERATION_KEY_FILE" "/keys/hub/hub.key" }}
  {{- $_ := set $settings "DROVER_FEDERATION_TRUST_FILE" "/keys/hub/trust.json" }}
{{- end }}
{{- range $name, $value := $stated }}
  {{- $_ := set $settings $name $value }}
{{- end }}
{{- include "drover.checkDatabaseTls" (dict "settings" $settings "namespace" .Release.Namespace "secret" .Values.existingSecret) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "drover.name" . }}
  labels:
    {{- include "drover.labels" . | nindent 4 }}
data:
  {{- range $name, $value := $settings }}
  {{ $name }}: {{ include "drover.value" $value | quote }}
  {{- end }}
