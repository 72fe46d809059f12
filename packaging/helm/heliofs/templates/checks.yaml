{{- /* Rejects values that would give a broken installation. It creates nothing. */ -}}
{{- if not (or .Values.volume.bucket .Values.mirror.source) }}
{{- fail "set volume.bucket to the bucket's address, or mirror.source to install a mirror" }}
{{- end }}
{{- if and .Values.mirror.source (not .Values.mirror.tokenSecret) }}
{{- fail "set mirror.tokenSecret to a Secret with a replication token of the source" }}
{{- end }}
{{- if and .Values.tls.existingSecret (or .Values.tls.extraNames .Values.tls.extraCAs) }}
{{- fail "tls.extraNames and tls.extraCAs do not apply to tls.existingSecret: add them to that Secret" }}
{{- end }}
{{- if lt (int (include "heliofs.mebibytes" .Values.meta.resources.limits.memory)) 512 }}
{{- fail "meta.resources.limits.memory must be at least 512Mi" }}
{{- end }}
{{- if and .Values.proxy.replicas (lt (int (include "heliofs.mebibytes" .Values.proxy.resources.limits.memory)) 1024) }}
{{- fail "proxy.resources.limits.memory must be at least 1Gi" }}
{{- end }}
{{- if and .Values.csi.enabled .Values.storageClass.create (eq .Values.meta.storageClassName (ternary "" .Values.storageClass.name .Values.storageClass.default) .Values.storageClass.name) }}
{{- fail "the metadata nodes cannot store their data in heliofs: set meta.storageClassName to another class" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-meta" (include "heliofs.name" .)) }}
{{- if lt (int $.Values.meta.replicas) (int .spec.replicas) }}
{{- fail "lowering meta.replicas could cost the quorum: remove the last nodes with `heliofs raft remove` and `kubectl scale` first" }}
{{- end }}
{{- end }}
