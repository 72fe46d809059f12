{{/* Names, addresses and the parts that all pods share. */}}

{{/* Short enough for the suffixes that the chart and Kubernetes add. */}}
{{- define "heliofs.name" -}}
{{- $name := ternary .Release.Name (printf "%s-heliofs" .Release.Name) (contains "heliofs" .Release.Name) -}}
{{- $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{/* Takes (list ROOT COMPONENT). */}}
{{- define "heliofs.selector" -}}
app.kubernetes.io/name: heliofs
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* The name and the labels of an object. Takes (list ROOT COMPONENT). */}}
{{- define "heliofs.metadata" -}}
name: {{ include "heliofs.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "heliofs.selector" . | nindent 2 }}
{{- end -}}

{{/* The DNS name of a component's Service. Takes (list ROOT COMPONENT). */}}
{{- define "heliofs.domain" -}}
{{- $root := first . -}}
{{ include "heliofs.name" $root }}-{{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end -}}

{{/* The addresses of a StatefulSet's pods. Takes (list ROOT COMPONENT PORT). */}}
{{- define "heliofs.addresses" -}}
{{- $root := first . -}}
{{- $component := index . 1 -}}
{{- $domain := include "heliofs.domain" (list $root $component) -}}
{{- $all := list -}}
{{- range $ordinal := until (int (get $root.Values $component).replicas) -}}
{{- $all = append $all (printf "%s-%s-%d.%s:%d" (include "heliofs.name" $root) $component $ordinal $domain (last $)) -}}
{{- end -}}
{{- join "," $all -}}
{{- end -}}

{{- define "heliofs.metaUrl" -}}
helio://{{ include "heliofs.addresses" (list . "meta" 7870) }}
{{- end -}}

{{/* The volume in this cluster and in the other regions. */}}
{{- define "heliofs.volumeUrls" -}}
{{- $all := list -}}
{{- range prepend .Values.csi.otherClusters (include "heliofs.metaUrl" .) -}}
{{- $all = append $all (printf "%s/%s" . $.Values.volume.name) -}}
{{- end -}}
{{- join "," $all -}}
{{- end -}}

{{/* A quantity in Mi, Gi or Ti, as a number of MiB. */}}
{{- define "heliofs.mebibytes" -}}
{{- $text := toString . -}}
{{- if not (regexMatch "^[0-9]+[MGT]i$" $text) -}}
{{- fail (printf "memory limits and cache sizes must be whole numbers of Mi, Gi or Ti, but one is %s" $text) -}}
{{- end -}}
{{- mul (regexFind "^[0-9]+" $text) (get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (trunc -2 $text)) -}}
{{- end -}}

{{- define "heliofs.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{/* The address to listen at. Takes (list ROOT PORT). */}}
{{- define "heliofs.listen" -}}
{{ if (first .).Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}:{{ last . }}
{{- end -}}

{{/* Tells commands where the files of "heliofs.volumes" are. */}}
{{- define "heliofs.env" -}}
- {name: HOME, value: /tmp}
- {name: HELIOFS_TOKEN_FILE, value: /etc/heliofs/token}
{{- if .Values.tls.enabled }}
- {name: HELIOFS_TLS_CA, value: /etc/heliofs/ca.crt}
{{- end }}
{{- if .Values.volume.bucketCA }}
- {name: HELIOFS_BUCKET_CA, value: /etc/heliofs/bucket-ca.crt}
{{- end }}
{{- end -}}

{{- define "heliofs.serverFlags" -}}
{{- if .Values.tls.enabled -}}
- --tls-cert=/etc/heliofs/tls.crt
- --tls-key=/etc/heliofs/tls.key
- --tls-required
{{- end -}}
{{- end -}}

{{- define "heliofs.scheme" -}}
{{ ternary "HTTPS" "HTTP" .Values.tls.enabled }}
{{- end -}}

{{- define "heliofs.volumeMounts" -}}
- {name: etc, mountPath: /etc/heliofs, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end -}}

{{/*
/tmp, and /etc/heliofs with only the secrets that a pod needs. Takes (list ROOT NEED…), where a need
is "admin" or "client" for that token, "certificate", "passphrase", "node" or "setup".
*/}}
{{- define "heliofs.volumes" -}}
{{- $values := (first .).Values -}}
{{- $name := include "heliofs.name" (first .) -}}
{{- $needs := rest . -}}
{{- $client := $values.tokens.clientSecret | default (printf "%s-client" $name) -}}
{{- $tls := $values.tls.existingSecret | default (printf "%s-tls" $name) -}}
{{- $files := list (list $client "token" "token") -}}
{{- if has "admin" $needs -}}
{{- $files = list (list ($values.tokens.adminSecret | default (printf "%s-admin" $name)) "token" "token") -}}
{{- end -}}
{{- if has "setup" $needs -}}
{{- $files = append $files (list $client "token" "client-token") -}}
{{- end -}}
{{- if $values.tls.enabled -}}
{{- $files = append $files (list $tls "ca.crt" "ca.crt") -}}
{{- if has "certificate" $needs -}}
{{- $files = concat $files (list (list $tls "tls.crt" "tls.crt") (list $tls "tls.key" "tls.key")) -}}
{{- end -}}
{{- end -}}
{{- if and (has "passphrase" $needs) $values.volume.passphraseSecret -}}
{{- $files = append $files (list $values.volume.passphraseSecret "passphrase" "passphrase") -}}
{{- end -}}
{{- if and (has "node" $needs) $values.meta.sealKeySecret -}}
{{- $files = append $files (list $values.meta.sealKeySecret "seal-key" "seal-key") -}}
{{- end -}}
{{- if and (has "node" $needs) $values.mirror.source -}}
{{- $files = append $files (list $values.mirror.tokenSecret "token" "mirror-token") -}}
{{- end -}}
- name: tmp
  emptyDir: {medium: Memory}
- name: etc
  projected:
    defaultMode: 0440
    sources:
      - configMap: {name: {{ $name }}-settings}
      {{- range $files }}
      - secret: {name: {{ first . | quote }}, items: [{key: {{ index . 1 }}, path: {{ last . }}}]}
      {{- end }}
{{- end -}}
