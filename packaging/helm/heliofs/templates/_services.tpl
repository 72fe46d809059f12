{{/* What the pods of proxies, gateways and mirror workers share. */}}

{{/*
The setup Job registers the client token after it has prepared the volume. Without this wait, a new
pod would crash until then, with growing pauses. Takes (list (list ROOT COMPONENT) RESOURCES).
*/}}
{{- define "heliofs.waitForSetup" -}}
{{- $root := first (first .) -}}
- name: wait-for-setup
  {{- include "heliofs.unprivilegedContainer" (first .) | nindent 2 }}
  command: [sh, -c, 'until heliofs config "$0" >/dev/null; do sleep 2; done']
  args: [{{ include "heliofs.volumeUrls" $root | quote }}]
  env:
    {{- include "heliofs.env" $root | nindent 4 }}
    {{- include "heliofs.extraEnv" (first .) | nindent 4 }}
  resources: {{ toJson (last .) }}
  volumeMounts:
    {{- include "heliofs.volumeMounts" $root | nindent 4 }}
{{- end -}}

{{- define "heliofs.serviceProbes" -}}
{{- $scheme := include "heliofs.scheme" . -}}
startupProbe: {httpGet: {path: /healthz, port: service, scheme: {{ $scheme }}}, periodSeconds: 2, failureThreshold: 150}
livenessProbe: {httpGet: {path: /healthz, port: service, scheme: {{ $scheme }}}, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /ready, port: service, scheme: {{ $scheme }}}, periodSeconds: 5, timeoutSeconds: 5}
{{- end -}}

{{/* Less than the size of the emptyDir, because the kubelet evicts a pod that exceeds that. */}}
{{- define "heliofs.cacheQuota" -}}
{{ div (mul (include "heliofs.mebibytes" .) 8) 10 }}M
{{- end -}}
