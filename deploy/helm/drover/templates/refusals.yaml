{{- /* Refuses what cannot be changed in place. Helm would find that out after it has changed the other objects. */ -}}
{{- $name := include "drover.name" . }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $claim := first (.spec.volumeClaimTemplates | default (list dict)) }}
  {{- $way := "Nothing was changed. Follow all steps of %q in docs/reference/kubernetes.md" }}
  {{- $isCluster := false }}
  {{- range .spec.template.spec.containers }}
    {{- range .ports }}
      {{- $isCluster = or $isCluster (eq (toString .name) "nodes") }}
    {{- end }}
  {{- end }}
  {{- if ne $isCluster $.Values.cluster.enabled }}
    {{- fail (printf "cluster.enabled cannot change in place. %s" (printf $way "Moving the data")) }}
  {{- else if ne (empty $claim) (empty (include "drover.hasVolumes" $)) }}
    {{- $section := ternary "Turning a cluster's volumes on" "Turning a cluster's volumes off" (empty $claim) }}
    {{- fail (printf "cluster.volumes cannot change in place. %s" (printf $way $section)) }}
  {{- else if $claim }}
    {{- $size := $claim.spec.resources.requests.storage }}
    {{- $class := $claim.spec.storageClassName | default "" }}
    {{- $growth := sub (include "drover.bytes" $.Values.persistence.size) (include "drover.bytes" $size) }}
    {{- /* A single node's volume holds its store, whereas a cluster's nodes can start with empty volumes. */}}
    {{- $replace := printf $way (ternary "Replacing a cluster's volumes" "Moving the data" $isCluster) }}
    {{- if ne $class ($.Values.persistence.storageClass | default "") }}
      {{- fail (printf "persistence.storageClass is %q, and cannot change in place. %s" $class $replace) }}
    {{- else if lt $growth 0 }}
      {{- fail (printf "persistence.size is %s, and a volume cannot shrink. %s" $size $replace) }}
    {{- else if gt $growth 0 }}
      {{- fail (printf "persistence.size is %s, and cannot change in place. %s" $size (printf $way "A larger volume")) }}
    {{- end }}
    {{- with include "drover.podsWithoutClaim" $ }}
      {{- fail (printf "Kubernetes would not roll this upgrade out, because these pods still lack their volumes: %s. Nothing was changed. Replace the pods as in \"Turning a cluster's volumes on\" in docs/reference/kubernetes.md" .) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with lookup "v1" "Service" .Release.Namespace $name }}
  {{- $ports := dict }}
  {{- range .spec.ports }}
    {{- $_ := set $ports .name .port }}
  {{- end }}
  {{- $port := int $.Values.service.port }}
  {{- if and (eq (include "drover.quic" $) "shared") (or (ne (int $ports.clients) $port) (ne (int $ports.quic) $port)) }}
    {{- fail (printf "the Service needs TCP and UDP on port %d, which Helm cannot change in place. Nothing was changed. Upgrade again after this, which gives it a new address: kubectl --namespace %s delete service %s" $port $.Release.Namespace $name) }}
  {{- end }}
{{- end }}
