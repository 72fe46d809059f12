{{- /* For each heliofs volume, a client that frees bucket space while no pod has a mount. */ -}}
{{- if .Values.csi.enabled }}
{{- $collector := list . "collector" }}
{{- $settings := .Values.csi.collector | default dict }}
{{- range $index, $volume := prepend ($settings.otherVolumes | default list) (dict "name" .Values.volume.name) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "heliofs.metadata" (list $ (printf "collector-%d" $index)) | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "heliofs.selector" $collector | nindent 6 }}
      heliofs/collector: {{ quote $index }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" $collector | nindent 6 }}
        heliofs/collector: {{ quote $index }}
    spec:
      {{- include "heliofs.unprivilegedPod" $collector | nindent 6 }}
      serviceAccountName: {{ include "heliofs.name" $ }}-storage
      containers:
        - name: collector
          {{- include "heliofs.unprivilegedContainer" $collector | nindent 10 }}
          command: [heliofs, csi, collector]
          args:
            - --volume={{ $volume.name }}
            - --credentials-dir=/etc/heliofs
            - --metrics={{ include "heliofs.listen" (list $ 9567) }}
          env:
            - {name: HOME, value: /tmp}
            {{- include "heliofs.extraEnv" $collector | nindent 12 }}
          ports: [{name: metrics, containerPort: 9567}]
          livenessProbe: {tcpSocket: {port: metrics}, failureThreshold: 12}
          readinessProbe: {httpGet: {path: /ready, port: metrics}, periodSeconds: 5}
          resources: {{ toJson ($settings.resources | default dict) }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" $ | nindent 12 }}
      volumes:
        {{- with $volume.secret }}
        - {name: tmp, emptyDir: {medium: Memory}}
        - {name: etc, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- else }}
        {{- include "heliofs.volumes" (list $ "client" "passphrase") | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
