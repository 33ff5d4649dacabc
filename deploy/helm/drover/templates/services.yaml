{{- $quic := include "drover.quic" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "drover.name" . }}
  labels:
    {{- include "drover.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  # Keeps the clients' addresses, which the limits per source need.
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- include "drover.selector" . | nindent 4 }}
  ports:
    - name: clients
      port: {{ .Values.service.port }}
      targetPort: clients
    {{- if eq $quic "shared" }}
    - name: quic
      port: {{ .Values.service.port }}
      targetPort: 8443
      protocol: UDP
    {{- end }}
    {{- range $name, $ports := include "drover.ports" . | fromYaml }}
    - name: {{ $name }}
      port: {{ $ports.service }}
      targetPort: {{ $ports.container }}
    {{- end }}
{{- if eq $quic "separate" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "drover.name" . }}-quic
  labels:
    {{- include "drover.labels" . | nindent 4 }}
  {{- /* The relay's name must not lead to an address without TCP. */}}
  {{- with omit (.Values.service.annotations | default dict) "external-dns.alpha.kubernetes.io/hostname" "external-dns.alpha.kubernetes.io/internal-hostname" }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- include "drover.selector" . | nindent 4 }}
  ports:
    - name: quic
      port: {{ .Values.service.port }}
      targetPort: 8443
      protocol: UDP
{{- end }}
---
# The private listener of every pod, also of one that is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "drover.name" . }}-private
  labels:
    {{- include "drover.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "drover.selector" . | nindent 4 }}
  ports:
    - name: private
      port: 9090
      targetPort: private
