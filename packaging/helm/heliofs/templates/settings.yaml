{{- $memory := include "heliofs.mebibytes" .Values.meta.resources.limits.memory -}}
# The files in /etc/heliofs that are not secret.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "heliofs.metadata" (list . "settings") | nindent 2 }}
data:
  meta: {{ prepend .Values.csi.otherClusters (include "heliofs.metaUrl" .) | join "," | quote }}
  # The rest of the memory is for sessions, connections and the page cache.
  node.toml: |
    [cache]
    block_cache = "{{ div $memory 4 }}M"
    write_buffer = "{{ min 32 (div $memory 32) }}M"
    log_cache = "{{ min 32 (div $memory 32) }}M"
  {{- with .Values.volume.bucketCA }}
  bucket-ca.crt: {{ quote . }}
  {{- end }}
---
# The identity of the pods that access the bucket. It has no rights in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "heliofs.metadata" (list . "storage") | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccountAnnotations }}
automountServiceAccountToken: false
