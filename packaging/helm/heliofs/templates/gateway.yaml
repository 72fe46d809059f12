{{- if .Values.gateway.replicas }}
{{- $gateway := list . "gateway" }}
apiVersion: v1
kind: Service
metadata:
  {{- include "heliofs.metadata" $gateway | nindent 2 }}
spec:
  type: {{ .Values.gateway.serviceType }}
  {{- if .Values.ipv6 }}
  ipFamilyPolicy: PreferDualStack
  {{- end }}
  selector:
    {{- include "heliofs.selector" $gateway | nindent 4 }}
  ports: [{name: s3, port: 9000}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "heliofs.metadata" $gateway | nindent 2 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels:
      {{- include "heliofs.selector" $gateway | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" $gateway | nindent 6 }}
    spec:
      {{- include "heliofs.unprivilegedPod" $gateway | nindent 6 }}
      serviceAccountName: {{ include "heliofs.name" . }}-storage
      initContainers:
        {{- include "heliofs.waitForSetup" (list $gateway .Values.gateway.resources) | nindent 8 }}
      containers:
        - name: gateway
          {{- include "heliofs.unprivilegedContainer" $gateway | nindent 10 }}
          command: [heliofs, gateway]
          args:
            - {{ include "heliofs.volumeUrls" . | quote }}
            - {{ include "heliofs.listen" (list . 9000) | quote }}
            - -ocache-dir=/cache,cache-size={{ include "heliofs.cacheQuota" .Values.gateway.cacheSize }}
            - -ometrics={{ include "heliofs.listen" (list . 9567) }}
            - -obuffer-size={{ div (include "heliofs.mebibytes" .Values.gateway.resources.limits.memory) 2 }}M
            {{- if .Values.mirror.source }}
            - -ofollow-promotion
            {{- end }}
            {{- if .Values.volume.passphraseSecret }}
            - --passphrase-file=/etc/heliofs/passphrase
            {{- end }}
            {{- include "heliofs.serverFlags" . | nindent 12 }}
            {{- range .Values.gateway.flags }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "heliofs.env" . | nindent 12 }}
            {{- include "heliofs.extraEnv" $gateway | nindent 12 }}
          ports: [{name: service, containerPort: 9000}, {name: metrics, containerPort: 9567}]
          {{- include "heliofs.serviceProbes" . | nindent 10 }}
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" . | nindent 12 }}
            - {name: cache, mountPath: /cache}
      volumes:
        {{- include "heliofs.volumes" (list . "client" "certificate" "passphrase") | nindent 8 }}
        - {name: cache, emptyDir: {sizeLimit: {{ .Values.gateway.cacheSize }}}}
{{- end }}
