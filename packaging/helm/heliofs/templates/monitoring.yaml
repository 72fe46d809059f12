{{- /* A Service and a ServiceMonitor for each component that has metrics. */ -}}
{{- $monitor := .Values.serviceMonitor | default dict }}
{{- $name := include "heliofs.name" . }}
{{- $components := dict "meta" true "mounter" .Values.csi.enabled "collector" .Values.csi.enabled "gateway" .Values.gateway.replicas "proxy" .Values.proxy.replicas "worker" (and .Values.mirror.source .Values.volume.bucket) }}
{{- range $component, $exists := $components }}
{{- if and $monitor.enabled $exists }}
{{- $service := list $ (printf "%s-metrics" $component) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "heliofs.metadata" $service | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "heliofs.selector" (list $ $component) | nindent 4 }}
  ports: [{name: metrics, port: {{ ternary 7880 9567 (eq $component "proxy") }}}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-{{ $component }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ mergeOverwrite (include "heliofs.selector" $service | fromYaml) ($monitor.labels | default dict) | toJson }}
spec:
  selector:
    matchLabels:
      {{- include "heliofs.selector" $service | nindent 6 }}
  endpoints:
    - port: metrics
      {{- with $monitor.interval }}
      interval: {{ quote . }}
      {{- end }}
      {{- if and $.Values.tls.enabled (has $component (list "meta" "proxy")) }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}-{{ $component }}-0.{{ include "heliofs.domain" (list $ $component) }}
        ca: {secret: {name: {{ $.Values.tls.existingSecret | default (printf "%s-tls" $name) | quote }}, key: ca.crt}}
      {{- end }}
      {{- if eq $component "proxy" }}
      authorization:
        credentials: {name: {{ $.Values.tokens.clientSecret | default (printf "%s-client" $name) | quote }}, key: token}
      {{- end }}
      relabelings:
        # The alerts expect one job for each cluster, whose name starts with heliofs-meta.
        - {targetLabel: job, replacement: heliofs-{{ $component }}-{{ $.Release.Namespace }}-{{ $.Release.Name }}}
        - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
      metricRelabelings: {{ toJson ($monitor.metricRelabelings | default list) }}
{{- end }}
{{- end }}
