{{- if .Values.csi.enabled }}
{{- $controller := list . "controller" }}
{{- $account := printf "%s-controller" (include "heliofs.name" .) }}
{{- $role := printf "%s-%s" .Release.Namespace $account }}
{{- $subject := dict "kind" "ServiceAccount" "name" $account "namespace" .Release.Namespace }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "heliofs.metadata" $controller | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects: [{{ toJson $subject }}]
{{- range .Values.csi.controller.secretNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $role }}, namespace: {{ quote . }}}
rules: [{apiGroups: [""], resources: [secrets], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $role }}, namespace: {{ quote . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }}}
subjects: [{{ toJson $subject }}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "heliofs.metadata" $controller | nindent 2 }}
spec:
  replicas: 1
  # Two controllers at once would each make the same clone.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "heliofs.selector" $controller | nindent 6 }}
  template:
    metadata:
      {{- include "heliofs.podMetadata" $controller | nindent 6 }}
    spec:
      {{- include "heliofs.unprivilegedPod" $controller | nindent 6 }}
      serviceAccountName: {{ $account }}
      containers:
        - name: controller
          {{- include "heliofs.unprivilegedContainer" $controller | nindent 10 }}
          command: [heliofs, csi, controller]
          args:
            - --driver-name={{ .Values.csi.driverName }}
            - --socket=/csi/csi.sock
            - --credentials-dir=/etc/heliofs
            - --health={{ include "heliofs.listen" (list . 9808) }}
            {{- if .Values.csi.controller.watchClaims }}
            - --watch-claims
            {{- end }}
          env:
            {{- include "heliofs.extraEnv" $controller | nindent 12 }}
          ports: [{name: health, containerPort: 9808}]
          livenessProbe: {httpGet: {path: /metrics, port: health}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /ready, port: health}, periodSeconds: 5}
          resources: {{ toJson .Values.csi.controller.resources }}
          volumeMounts:
            {{- include "heliofs.volumeMounts" . | nindent 12 }}
            - {name: socket, mountPath: /csi}
        {{- range .Values.csi.controller.sidecars }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        {{- include "heliofs.volumes" (list . "admin") | nindent 8 }}
        - {name: socket, emptyDir: {}}
{{- end }}
