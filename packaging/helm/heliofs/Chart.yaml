apiVersion: v2
name: heliofs
description: A POSIX file system on object storage, with its metadata nodes and its CSI driver
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.30.0-0"
