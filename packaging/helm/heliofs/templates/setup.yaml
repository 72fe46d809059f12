{{- /*
Creates the volume, the client token and the proxy group, unless they exist. It is not a hook,
because `helm --wait` runs hooks only after the proxies and gateways are ready, which need it.
*/ -}}
{{- define "heliofs.setupPod" -}}
{{- $volume := .Values.volume -}}
{{- $setup := list . "setup" -}}
metadata:
  {{- include "heliofs.podMetadata" $setup | nindent 2 }}
spec:
  {{- include "heliofs.unprivilegedPod" $setup | nindent 2 }}
  serviceAccountName: {{ include "heliofs.name" . }}-storage
  restartPolicy: OnFailure
  containers:
    - name: setup
      {{- include "heliofs.unprivilegedContainer" $setup | nindent 6 }}
      command: [sh, -c, {{ .Files.Get "setup.sh" | quote }}, setup]
      args:
        - --storage={{ $volume.storage }}
        - {{ printf "--bucket=%s" $volume.bucket | quote }}
        {{- if and $volume.passphraseSecret (not .Values.mirror.source) }}
        - --encrypt
        - --passphrase-file=/etc/heliofs/passphrase
        {{- end }}
        {{- range $volume.flags }}
        - {{ quote . }}
        {{- end }}
      env:
        {{- include "heliofs.env" . | nindent 8 }}
        - {name: META, value: {{ include "heliofs.metaUrl" . | quote }}}
        - {name: VOLUME, value: {{ quote $volume.name }}}
        - {name: SOURCE, value: {{ quote .Values.mirror.source }}}
        - {name: BUCKET, value: {{ quote $volume.bucket }}}
        - {name: PROXIES, value: {{ include "heliofs.addresses" (list . "proxy" 7880) | quote }}}
        {{- with $volume.credentialsSecret }}
        # Google Cloud Storage has no access key.
        - name: HELIOFS_ACCESS_KEY
          valueFrom: {secretKeyRef: {name: {{ quote . }}, key: access-key, optional: {{ eq $volume.storage "gcs" }}}}
        - name: HELIOFS_SECRET_KEY
          valueFrom: {secretKeyRef: {name: {{ quote . }}, key: secret-key}}
        {{- end }}
        {{- include "heliofs.extraEnv" $setup | nindent 8 }}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {memory: 512Mi}
      volumeMounts:
        {{- include "heliofs.volumeMounts" . | nindent 8 }}
  volumes:
    {{- include "heliofs.volumes" (list . "admin" "passphrase" "setup") | nindent 4 }}
{{- end -}}
{{- $pod := include "heliofs.setupPod" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so other values or Secrets give another Job.
  name: {{ include "heliofs.name" . }}-setup-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "heliofs.selector" (list . "setup") | nindent 4 }}
spec:
  # It should still be trying when you have corrected a Secret.
  backoffLimit: 1000
  template:
    {{- $pod | nindent 4 }}
