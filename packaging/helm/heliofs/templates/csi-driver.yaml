{{- if .Values.csi.enabled }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.csi.driverName }}
  labels:
    {{- include "heliofs.selector" (list . "csi") | nindent 4 }}
spec:
  attachRequired: false
  # Inline volumes would let anybody who can create a pod mount any directory.
  volumeLifecycleModes: [Persistent]
  # The kubelet passes fsGroup to the driver, which applies it.
  fsGroupPolicy: File
  # This gets changed Secrets to running mounts.
  requiresRepublish: true
{{- with .Values.snapshotClass }}
{{- if and .create ($.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1/VolumeSnapshotClass") }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  {{- /* Another release may own the name of a StorageClass that this one does not create. */}}
  name: {{ .name | default (ternary $.Values.storageClass.name $.Values.csi.driverName $.Values.storageClass.create) | quote }}
  labels:
    {{- include "heliofs.selector" (list $ "csi") | nindent 4 }}
driver: {{ quote $.Values.csi.driverName }}
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
{{- with .Values.storageClass }}
{{- if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  labels:
    {{- include "heliofs.selector" (list $ "csi") | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .default }}
provisioner: {{ quote $.Values.csi.driverName }}
parameters:
  volume: {{ quote $.Values.volume.name }}
  directory: {{ quote .directory }}
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
mountOptions: {{ toJson .mountOptions }}
{{- end }}
{{- end }}
{{- end }}
