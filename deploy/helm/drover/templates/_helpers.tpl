{{- define "drover.name" -}}
{{- ternary .Release.Name (printf "%s-drover" .Release.Name) (contains "drover" .Release.Name) | trunc 44 | trimSuffix "-" -}}
{{- end }}

{{/* The labels that select the relay's pods. A StatefulSet cannot change them, so no value adds to them. */}}
{{- define "drover.selector" -}}
app.kubernetes.io/name: drover
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "drover.labels" -}}
{{ merge (include "drover.selector" . | fromYaml) (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{- define "drover.podLabels" -}}
{{ merge (include "drover.selector" . | fromYaml) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{/* The name of the relay's service account. It is empty for the namespace's default one. */}}
{{- define "drover.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.name }}{{ $account.name }}
{{- else if $account.create }}{{ include "drover.name" . }}{{ end -}}
{{- end }}

{{/* The pod's security context: the image's user, unless podSecurityContext replaces a field or removes it with "". */}}
{{- define "drover.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" }}
{{- range $field, $value := .Values.podSecurityContext }}
  {{- if or (kindIs "invalid" $value) (eq (toString $value) "") }}
    {{- $_ := unset $context $field }}
  {{- else }}
    {{- $_ := set $context $field $value }}
  {{- end }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/* YAML reads a bare on or off as a boolean, and a large number as a float that prints with an exponent. */}}
{{- define "drover.value" -}}
{{- if kindIs "bool" . }}{{ ternary "on" "off" . }}
{{- else if kindIs "float64" . }}{{ toJson . }}
{{- else }}{{ . }}{{ end -}}
{{- end }}

{{/*
Templates give their own defaults to the values that release 0.1.0 lacked, since `helm upgrade --reuse-values` does not add them.
*/}}

{{/* The further TCP ports, by name: the port of the Service, and that of the container. */}}
{{- define "drover.ports" -}}
{{- if (.Values.trueseal).enabled }}
ts-receive: {service: {{ .Values.trueseal.receivePort | default 7700 }}, container: 7700}
ts-push: {service: {{ .Values.trueseal.pushPort | default 7701 }}, container: 7701}
{{- end }}
{{- if (.Values.hub).enabled }}
hub: {service: {{ .Values.hub.port | default 7790 }}, container: 7790}
{{- end }}
{{- end }}

{{/* The further volumes, by name: their path, and their source as in .Values.mounts. */}}
{{- define "drover.mounts" -}}
{{- range $name, $source := .Values.mounts }}
mount-{{ $name }}: {path: /mnt/{{ $name }}, source: {{ toJson $source }}}
{{- end }}
{{- range $name := list "trueseal" "hub" }}
{{- $values := index $.Values $name | default dict }}
{{- if and $values.enabled $values.secret }}
{{ $name }}: {path: /keys/{{ $name }}, source: {secret: {{ quote $values.secret }}}}
{{- end }}
{{- end }}
{{- end }}

{{/*
Where QUIC's UDP port is: "shared" with TCP on the main Service, on a "separate" one, or "none".

Helm 3 tells a Service's ports apart by their number alone. If an upgrade or a rollback adds or removes one of two ports with the
same number, the Service loses its TCP port. So the main Service keeps the UDP port if it has one, and gets one only when it is created.
*/}}
{{- define "drover.quic" -}}
{{- $live := lookup "v1" "Service" .Release.Namespace (include "drover.name" .) }}
{{- $isShared := .Values.service.sharedPort }}
{{- range (dig "spec" "ports" list $live) }}
  {{- $isShared = or $isShared (eq .name "quic") }}
{{- end }}
{{- if $isShared }}shared
{{- else if eq (include "drover.value" .Values.tls.mode) "off" }}none
{{- else if and (not $live) (ne .Values.service.type "ClusterIP") }}shared
{{- else }}separate{{ end -}}
{{- end }}

{{/* The bytes of a quantity such as 20Gi. The API server rewrites quantities, so their texts cannot be compared. */}}
{{- define "drover.bytes" -}}
{{- $text := include "drover.value" . }}
{{- $unit := regexFind "[kKMGTP]i?$" $text }}
{{- $bytes := trimSuffix $unit $text | float64 }}
{{- range until (get (dict "" 0 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5) (trimSuffix "i" $unit | upper)) }}
  {{- $bytes = mulf $bytes (ternary 1024 1000 (hasSuffix "i" $unit)) }}
{{- end }}
{{- int64 $bytes }}
{{- end }}

{{- /* Not empty if each pod has a volume claim for its data folder. */}}
{{- define "drover.hasVolumes" -}}
{{- if or (not .Values.cluster.enabled) .Values.cluster.volumes }}true{{ end }}
{{- end }}

{{/*
The names of a cluster's pods that date from before cluster.volumes was turned on.

The StatefulSet's controller tries for ever to add the claim to such a pod, which the API server refuses. Meanwhile it rolls nothing
out, and may not replace a missing pod with a higher number.
*/}}
{{- define "drover.podsWithoutClaim" -}}
{{- $names := list }}
{{- if and .Values.cluster.enabled .Values.cluster.volumes }}
  {{- range $number := until (int .Values.cluster.replicas) }}
    {{- $name := printf "%s-%d" (include "drover.name" $) $number }}
    {{- range dig "spec" "volumes" list (lookup "v1" "Pod" $.Release.Namespace $name) }}
      {{- if and (eq .name "data") (not .persistentVolumeClaim) }}
        {{- $names = append $names $name }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- join ", " $names }}
{{- end }}

{{/*
Refuses a login to a database unless DROVER_SCYLLA_TLS is stated, as the relay would. It takes the `settings` of the ConfigMap, and
the `namespace` and name of the `secret`.

The Secret may have any of these settings. If it cannot be seen, as in `helm template`, the check is left to the relay.
*/}}
{{- define "drover.checkDatabaseTls" -}}
{{- if not (hasKey .settings "DROVER_SCYLLA_TLS") }}
  {{- $settings := deepCopy .settings }}
  {{- $isKnown := true }}
  {{- if .secret }}
    {{- $secret := lookup "v1" "Secret" .namespace .secret }}
    {{- $isKnown = not (empty $secret) }}
    {{- range $name, $value := $secret.data }}
      {{- $_ := set $settings $name (b64dec $value) }}
    {{- end }}
  {{- end }}
  {{- $hasDatabase := get $settings "WEALD_RELAY_DATABASE_URL" | toString | trim | hasPrefix "scylla://" }}
  {{- $hasPassword := or (hasKey $settings "DROVER_SCYLLA_PASSWORD") (hasKey $settings "DROVER_SCYLLA_PASSWORD_FILE") }}
  {{- if and $isKnown $hasDatabase $hasPassword (not (hasKey $settings "DROVER_SCYLLA_TLS")) }}
    {{- fail "the database has a password, so set settings.DROVER_SCYLLA_TLS to on, or to off if the password may cross the network in the clear. Nothing was changed" }}
  {{- end }}
{{- end }}
{{- end }}
