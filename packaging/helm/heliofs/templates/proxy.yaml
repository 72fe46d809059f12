{{- if .Values.proxy.replicas }}
{{- $proxy := list . "proxy" }}
apiVersion: v1
kind: Service
metadata:
  {{- include "heliofs.metadata" $proxy | nindent 2 }}
spec:
  clusterIP: None
  # Mounts choose a proxy by its name, and use the bucket while it does not respond.
  publishNotReadyAddresses: true
  selector:
    {{- include "heliofs.selector" $proxy | nindent 4 }}
  ports: [{name: proxy, port: 7880}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "heliofs.metadata" $proxy | nindent 2 }}
spec:
  serviceName: {{ include "heliofs.name" . }}-proxy
  replicas: {{ .Values.proxy.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "heliofs.selector" $proxy | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" $proxy | nindent 6 }}
    spec:
      {{- include "heliofs.unprivilegedPod" $proxy | nindent 6 }}
      serviceAccountName: {{ include "heliofs.name" . }}-storage
      initContainers:
        {{- include "heliofs.waitForSetup" (list $proxy .Values.proxy.resources) | nindent 8 }}
      containers:
        - name: proxy
          {{- include "heliofs.unprivilegedContainer" $proxy | nindent 10 }}
          command: [heliofs, proxy]
          args:
            - {{ include "heliofs.volumeUrls" . | quote }}
            - --bind-addr={{ include "heliofs.listen" (list . 7880) }}
            - --disk-folder=/cache
            - --disk-quota={{ include "heliofs.cacheQuota" .Values.proxy.cacheSize }}
            # The cache dies with the pod, so it must never have the only copy of a write.
            - --no-writeback
            {{- include "heliofs.serverFlags" . | nindent 12 }}
          env:
            {{- include "heliofs.env" . | nindent 12 }}
            {{- include "heliofs.extraEnv" $proxy | nindent 12 }}
          ports: [{name: service, containerPort: 7880}]
          {{- include "heliofs.serviceProbes" . | nindent 10 }}
          resources: {{ toJson .Values.proxy.resources }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" . | nindent 12 }}
            - {name: cache, mountPath: /cache}
      volumes:
        {{- include "heliofs.volumes" (list . "client" "certificate") | nindent 8 }}
        - {name: cache, emptyDir: {sizeLimit: {{ .Values.proxy.cacheSize }}}}
{{- end }}
