{{- /*
The tokens and certificates that the user does not provide. They are generated once and outlive the
release, because the metadata nodes' disks do too.
*/ -}}
{{- $name := include "heliofs.name" . }}
{{- range $role, $existing := dict "admin" .Values.tokens.adminSecret "client" .Values.tokens.clientSecret }}
{{- if not $existing }}
{{- $found := lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" $name $role) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "heliofs.metadata" (list $ $role) | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  token: {{ dig "data" "token" (randAlphaNum 48 | b64enc) $found | quote }}
{{- end }}
{{- end }}

{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $ca := "" }}
{{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name) }}
{{- $ca = buildCustomCert (get .data "tls.crt") (get .data "tls.key") }}
{{- else }}
{{- $ca = genCA (printf "%s.%s CA" $name .Release.Namespace | trunc -64) 3650 }}
{{- end }}
{{- $gateway := printf "%s-gateway.%s" $name .Release.Namespace }}
{{- $names := list (include "heliofs.domain" (list . "gateway")) (printf "%s.svc" $gateway) $gateway (printf "%s-gateway" $name) }}
{{- range list "meta" "proxy" }}
{{- $names = append $names (printf "*.%s" (include "heliofs.domain" (list $ .))) }}
{{- end }}
{{- $names = concat $names .Values.tls.extraNames }}
{{- $issuedFor := list $ca.Cert $names | toJson | sha256sum }}
{{- $found := lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" $name) }}
{{- $data := $found.data }}
{{- if ne (dig "metadata" "annotations" "checksum/issued-for" "" $found) $issuedFor }}
{{- $issued := genSignedCert $name nil $names 3650 $ca }}
{{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
{{- end }}
---
# No pod mounts this Secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "heliofs.metadata" (list . "ca") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert | quote }}
  tls.key: {{ b64enc $ca.Key | quote }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "heliofs.metadata" (list . "tls") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep, checksum/issued-for: {{ quote $issuedFor }}}
type: kubernetes.io/tls
data:
  ca.crt: {{ printf "%s\n%s\n" (trim $ca.Cert) (trim .Values.tls.extraCAs) | b64enc | quote }}
  tls.crt: {{ get $data "tls.crt" | quote }}
  tls.key: {{ get $data "tls.key" | quote }}
{{- end }}
