{{- if .Values.csi.enabled }}
{{- $csi := .Values.csi }}
{{- $state := printf "%s/plugins/%s" $csi.kubeletDir $csi.driverName }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "heliofs.metadata" (list . "node") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "heliofs.selector" (list . "node") | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" (list . "node") | nindent 6 }}
    spec:
      {{- include "heliofs.pod" (list . "node") | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: node
          image: {{ include "heliofs.image" . | quote }}
          {{- include "heliofs.privilegedContainer" (list . "node") | nindent 10 }}
          command: [heliofs, csi, node]
          args:
            - --driver-name={{ $csi.driverName }}
            - --node-id=$(NODE_NAME)
            - --state-dir={{ $state }}
            - --registration-dir=/registration
            - --credentials-dir=/etc/heliofs
            - --health={{ include "heliofs.listen" (list . 9808) }}
            - {{ printf "--mount-options=%s" (join "," $csi.mountOptions) | quote }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- include "heliofs.extraEnv" (list . "node") | nindent 12 }}
          ports: [{name: health, containerPort: 9808}]
          livenessProbe: {httpGet: {path: /metrics, port: health}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /ready, port: health}, periodSeconds: 5}
          resources: {{ toJson $csi.node.resources }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" . | nindent 12 }}
            - {name: state, mountPath: {{ $state }}, mountPropagation: Bidirectional}
            - {name: pods, mountPath: {{ $csi.kubeletDir }}/pods, mountPropagation: Bidirectional}
            - {name: registration, mountPath: /registration}
      volumes:
        {{- include "heliofs.volumes" (list . "client" "passphrase") | nindent 8 }}
        - {name: state, hostPath: {path: {{ $state }}, type: DirectoryOrCreate}}
        - {name: pods, hostPath: {path: {{ $csi.kubeletDir }}/pods, type: Directory}}
        - {name: registration, hostPath: {path: {{ $csi.kubeletDir }}/plugins_registry, type: Directory}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "heliofs.metadata" (list . "mounter") | nindent 2 }}
spec:
  # The node's mounts run in this pod, so an upgrade must not replace it. The node plugin upgrades
  # the mounts in place.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      {{- include "heliofs.selector" (list . "mounter") | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" (list . "mounter") | nindent 6 }}
    spec:
      {{- include "heliofs.pod" (list . "mounter") | nindent 6 }}
      serviceAccountName: {{ include "heliofs.name" . }}-storage
      # A mount must see the processes that call it, to learn their groups and pending signals and
      # to tell them apart. Without this, the kernel reports every caller as process 0.
      hostPID: true
      terminationGracePeriodSeconds: 90
      containers:
        # It has no liveness probe, because a restart would end every mount.
        - name: mounter
          {{- /* Otherwise `helm upgrade --wait` would wait for pods that it does not replace. */}}
          {{- $image := include "heliofs.image" . }}
          {{- with lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-mounter" (include "heliofs.name" .)) }}
          {{- /* A mounter without hostPID must be replaced anyway, and its image lacks metrics. */}}
          {{- if and .status.numberReady .spec.template.spec.hostPID }}
          {{- $image = (first .spec.template.spec.containers).image }}
          {{- end }}
          {{- end }}
          image: {{ $csi.mounter.image | default $image | quote }}
          {{- include "heliofs.privilegedContainer" (list . "mounter") | nindent 10 }}
          command: [heliofs, csi, mounter]
          args:
            - --state-dir={{ $state }}
            - --cache-dir=/var/cache/heliofs
            - --memory-limit={{ include "heliofs.mebibytes" $csi.mounter.resources.limits.memory }}M
          # The image may be older than the chart. It would reject new flags, but ignores variables.
          env:
            - name: HELIOFS_MOUNTER_IDLE_CACHE_SIZE
              value: {{ include "heliofs.mebibytes" ($csi.mounter.idleCacheSize | default "10Gi") }}M
            - name: HELIOFS_MOUNTER_METRICS
              value: {{ include "heliofs.listen" (list . 9567) | quote }}
            {{- include "heliofs.extraEnv" (list . "mounter") | nindent 12 }}
          ports: [{name: metrics, containerPort: 9567}]
          readinessProbe: {exec: {command: [test, -S, {{ $state }}/mounter.sock]}, timeoutSeconds: 5}
          resources: {{ toJson $csi.mounter.resources }}
          volumeMounts:
            - {name: state, mountPath: {{ $state }}, mountPropagation: Bidirectional}
            - {name: cache, mountPath: /var/cache/heliofs}
            - {name: run, mountPath: /run/heliofs}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: state, hostPath: {path: {{ $state }}, type: DirectoryOrCreate}}
        - {name: cache, hostPath: {path: {{ $csi.mounter.cacheDir }}/{{ $csi.driverName }}, type: DirectoryOrCreate}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: tmp, emptyDir: {medium: Memory}}
{{- end }}
