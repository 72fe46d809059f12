{{/*
The settings that every component has. These templates take (list ROOT COMPONENT). They tolerate
missing values, because `helm upgrade --reuse-values` passes the defaults of the former chart.
*/}}

{{/* A component's settings as JSON: its own, and the top-level ones that it does not set. */}}
{{- define "heliofs.settings" -}}
{{- $values := (first .).Values -}}
{{- $component := last . -}}
{{- $own := get $values $component | default (get $values.csi $component) | default (get $values.mirror $component) | default dict -}}
{{- $layers := list $values $own -}}
{{- if has $component (list "node" "mounter") -}}
{{- /* These two must run on the same nodes, which are all that have pods with claims. */ -}}
{{- $layers = list (pick $values "podLabels" "podAnnotations" "extraEnv") $values.csi $own -}}
{{- end -}}
{{- $all := dict "podLabels" dict "podAnnotations" dict "extraEnv" list -}}
{{- range $layer := $layers -}}
{{- range list "podLabels" "podAnnotations" -}}
{{- $_ := mergeOverwrite (get $all .) (get $layer . | default dict) -}}
{{- end -}}
{{- $_ := set $all "extraEnv" (concat $all.extraEnv ($layer.extraEnv | default list) | default list) -}}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" "podSecurityContext" "securityContext" -}}
{{- with get $layer $key }}{{ $_ := set $all $key . }}{{ end -}}
{{- end -}}
{{- end -}}
{{- toJson $all -}}
{{- end -}}

{{/*
The labels and annotations of a pod. A pod that reads something only when it starts is replaced when
that changes. A Secret's version stands for its content, because a hash would let others guess it.
*/}}
{{- define "heliofs.podMetadata" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $settings := include "heliofs.settings" . | fromJson -}}
{{- $client := $values.tokens.clientSecret -}}
{{- $secrets := dict "proxy" (list $client) "gateway" (list $client) "worker" (list $client) -}}
{{- $_ := set $secrets "meta" (list $values.meta.sealKeySecret $values.mirror.tokenSecret) -}}
{{- $_ := set $secrets "setup" (list $values.volume.credentialsSecret ($client | default (printf "%s-client" (include "heliofs.name" $root)))) -}}
{{- with get $secrets (last .) -}}
{{- $versions := list -}}
{{- range compact . -}}
{{- $versions = append $versions (lookup "v1" "Secret" $root.Release.Namespace . | dig "metadata" "resourceVersion" "") -}}
{{- end -}}
{{- $_ := set $settings.podAnnotations "checksum/secrets" (join "," $versions | sha256sum) -}}
{{- $_ := set $settings.podAnnotations "checksum/bucket-ca" (sha256sum $values.volume.bucketCA) -}}
{{- end -}}
{{- with $settings.podAnnotations -}}
annotations: {{ toJson . }}
{{ end -}}
labels:
  {{- merge (include "heliofs.selector" . | fromYaml) $settings.podLabels | toYaml | nindent 2 }}
{{- end -}}

{{- define "heliofs.pod" -}}
# Their variables would start with HELIOFS_.
enableServiceLinks: false
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick (include "heliofs.settings" . | fromJson) "nodeSelector" "tolerations" "priorityClassName" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end -}}

{{- define "heliofs.unprivilegedPod" -}}
{{ include "heliofs.pod" . }}
securityContext:
  {{- with (include "heliofs.settings" . | fromJson).podSecurityContext }} {{ toJson . }}
  {{- else }}
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
  {{- end }}
{{- end -}}

{{- define "heliofs.unprivilegedContainer" -}}
image: {{ include "heliofs.image" (first .) | quote }}
imagePullPolicy: {{ (first .).Values.image.pullPolicy }}
securityContext:
  {{- with (include "heliofs.settings" . | fromJson).securityContext }} {{ toJson . }}
  {{- else }}
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  {{- end }}
{{- end -}}

{{/* Mounting needs root, and bidirectional mount propagation needs a privileged container. */}}
{{- define "heliofs.privilegedContainer" -}}
imagePullPolicy: {{ (first .).Values.image.pullPolicy }}
securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
{{- end -}}

{{- define "heliofs.extraEnv" -}}
{{- with (include "heliofs.settings" . | fromJson).extraEnv }}{{ toYaml . }}{{ end -}}
{{- end -}}
