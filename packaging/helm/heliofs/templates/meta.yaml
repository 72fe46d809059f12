{{- $meta := list . "meta" -}}
{{- $name := include "heliofs.name" . -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "heliofs.metadata" $meta | nindent 2 }}
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector:
    {{- include "heliofs.selector" $meta | nindent 4 }}
  ports:
    - {name: meta, port: 7870}
    - {name: metrics, port: 9567}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "heliofs.metadata" $meta | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "heliofs.selector" $meta | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "heliofs.metadata" $meta | nindent 2 }}
spec:
  serviceName: {{ $name }}-meta
  replicas: {{ .Values.meta.replicas }}
  # The cluster is formed only when all nodes run. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "heliofs.selector" $meta | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" $meta | nindent 6 }}
    spec:
      {{- include "heliofs.unprivilegedPod" $meta | nindent 6 }}
      serviceAccountName: {{ $name }}-storage
      {{- $selector := dict "matchLabels" (include "heliofs.selector" $meta | fromYaml) }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.meta.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {{ toJson $apart }}}
            - weight: 50
              podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {{ toJson $selector }}}
      containers:
        - name: meta
          {{- include "heliofs.unprivilegedContainer" $meta | nindent 10 }}
          command: [heliofs, meta]
          args:
            - --config=/etc/heliofs/node.toml
            - --data-dir=/var/lib/heliofs/node
            - --listen={{ include "heliofs.listen" (list . 7870) }}
            - --metrics={{ include "heliofs.listen" (list . 9567) }}
            - --advertise=$(POD_NAME).{{ include "heliofs.domain" $meta }}:7870
            - --peers={{ include "heliofs.addresses" (list . "meta" 7870) }}
            {{- include "heliofs.serverFlags" . | nindent 12 }}
            {{- if .Values.meta.sealKeySecret }}
            - --seal-key-file=/etc/heliofs/seal-key
            {{- end }}
            {{- with .Values.mirror.source }}
            - {{ printf "--mirror-of=%s" . | quote }}
            - --mirror-volume={{ $.Values.volume.name }}
            - --mirror-token-file=/etc/heliofs/mirror-token
            {{- end }}
            {{- range .Values.meta.flags }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "heliofs.env" . | nindent 12 }}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # For commands in `kubectl exec`.
            - {name: META, value: {{ include "heliofs.metaUrl" . | quote }}}
            {{- include "heliofs.extraEnv" $meta | nindent 12 }}
          ports:
            - {name: meta, containerPort: 7870}
            - {name: metrics, containerPort: 9567}
          # A node checks its whole log before it responds. A node without a quorum is not ready, but
          # it must not be restarted, so only the readiness probe asks /ready.
          startupProbe: {tcpSocket: {port: metrics}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {tcpSocket: {port: metrics}, periodSeconds: 10, failureThreshold: 6}
          readinessProbe:
            httpGet: {path: /ready, port: metrics, scheme: {{ include "heliofs.scheme" . }}}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.meta.resources }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" . | nindent 12 }}
            - {name: data, mountPath: /var/lib/heliofs}
      volumes:
        {{- include "heliofs.volumes" (list . "admin" "certificate" "node") | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.meta.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.meta.size }}}}
