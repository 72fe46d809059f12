{{- if and .Values.mirror.source .Values.volume.bucket }}
{{- $worker := list . "worker" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "heliofs.metadata" $worker | nindent 2 }}
spec:
  replicas: {{ .Values.mirror.worker.replicas }}
  selector:
    matchLabels:
      {{- include "heliofs.selector" $worker | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" $worker | nindent 6 }}
    spec:
      {{- include "heliofs.unprivilegedPod" $worker | nindent 6 }}
      serviceAccountName: {{ include "heliofs.name" . }}-storage
      initContainers:
        {{- include "heliofs.waitForSetup" (list $worker .Values.mirror.worker.resources) | nindent 8 }}
      containers:
        - name: worker
          {{- include "heliofs.unprivilegedContainer" $worker | nindent 10 }}
          command: [heliofs, mirror, worker]
          args:
            - {{ include "heliofs.volumeUrls" . | quote }}
            - --metrics={{ include "heliofs.listen" (list . 9567) }}
            # Each thread may hold a whole segment.
            - --threads={{ max 1 (min 16 (div (include "heliofs.mebibytes" .Values.mirror.worker.resources.limits.memory) 64)) }}
          env:
            {{- include "heliofs.env" . | nindent 12 }}
            {{- include "heliofs.extraEnv" $worker | nindent 12 }}
          ports: [{name: metrics, containerPort: 9567}]
          livenessProbe: {tcpSocket: {port: metrics}, failureThreshold: 12}
          readinessProbe: {httpGet: {path: /ready, port: metrics}, periodSeconds: 5}
          resources: {{ toJson .Values.mirror.worker.resources }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "heliofs.volumes" (list . "client") | nindent 8 }}
{{- end }}
