{{- if (.Values.backup).place }}
{{- $name := include "drover.name" . }}
{{- $backup := .Values.backup }}
{{- /* kubectl's images have three numbers. A cluster's version may have a suffix, and one from Argo CD may lack the third. */}}
{{- $version := semver .Capabilities.KubeVersion.Version }}
{{- $mount := get (.Values.mounts | default dict) (trimPrefix "/mnt/" $backup.place | splitList "/" | first) | default dict }}
{{- if and (hasPrefix "/mnt/" $backup.place) (not $mount.claim) }}
  {{- fail "a backup.place below /mnt/NAME needs a claim: set mounts.NAME.claim" }}
{{- end }}
# The export runs within the first pod, which has the store, the keys and the metric of the last backup.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "drover.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "17 * * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          # The Services must not select this pod.
          labels:
            {{- set (include "drover.labels" . | fromYaml) "app.kubernetes.io/name" "drover-backup" | toYaml | nindent 12 }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ $name }}-backup
          securityContext:
            {{- range $field, $value := pick (include "drover.podSecurityContext" . | fromYaml) "runAsNonRoot" "runAsUser" "runAsGroup" }}
            {{ $field }}: {{ toJson $value }}
            {{- end }}
            seccompProfile:
              type: RuntimeDefault
          {{- /* A rule that keeps the relay's pods apart could leave no node for this one. */}}
          {{- $affinity := pick (.Values.affinity | default dict) "nodeAffinity" }}
          {{- range $field, $value := dict "affinity" $affinity "imagePullSecrets" .Values.image.pullSecrets "nodeSelector" .Values.nodeSelector "tolerations" .Values.tolerations }}
          {{- if $value }}
          {{ $field }}: {{ toJson $value }}
          {{- end }}
          {{- end }}
          containers:
            - name: kubectl
              image: {{ $backup.image | default (printf "registry.k8s.io/kubectl:v%d.%d.%d" $version.Major $version.Minor $version.Patch) | quote }}
              command: [kubectl, exec, {{ $name }}-0, --container, drover, --]
              args:
                - /usr/bin/drover
                - export
                - --chain
                - {{ $backup.place | quote }}
                {{- range $flag := list "increments" "keep" }}
                {{- if hasKey $backup $flag }}
                - --{{ $flag }}={{ get $backup $flag }}
                {{- end }}
                {{- end }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              resources:
                requests:
                  cpu: 10m
                  memory: 64Mi
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "drover.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "drover.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ $name }}-0]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/exec]
    resourceNames: [{{ $name }}-0]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-backup
  labels:
    {{- include "drover.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-backup
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-backup
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
