# shellcheck shell=bash
# Creates the Kubernetes objects of the scenarios, and asks about their state.

# secret NAMESPACE NAME KEY: the value comes from standard input.
secret() { kubectl -n "$1" create secret generic "$2" --from-file="$3=/dev/stdin" >/dev/null; }

apply() { kubectl apply -f - >/dev/null; }

# disk NAME: a local volume for a metadata node. The cluster has no other provisioner than heliofs.
disk() {
    "$CLUSTER/node" mkdir -p "/var/lib/disks/$1"
    apply <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: disk
  local: {path: /var/lib/disks/$1}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
YAML
}

# claim NAME CLASS SIZE [MORE OF THE SPEC]
claim() {
    apply <<YAML
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1}
spec: {storageClassName: "$2", accessModes: [ReadWriteMany], resources: {requests: {storage: $3}}, ${4:-}}
YAML
}

# static_claim NAME DRIVER HANDLE [MOUNT OPTION]
static_claim() {
    apply <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  mountOptions: [${4:-}]
  csi: {driver: $2, volumeHandle: $3}
YAML
    claim "$1" "" 1Gi "volumeName: $1"
}

# pod NAME CLAIM READ-ONLY [SCRIPT]: it is not root, has the claim at /data, and fails for good at the script's first error.
pod() {
    apply <<YAML
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000}
  volumes: [{name: data, persistentVolumeClaim: {claimName: $2, readOnly: $3}}]
  containers:
    - name: main
      image: localhost/busybox:local
      imagePullPolicy: Never
      command: [sh, -ec, '${4:-sleep 9999}', $1]
      volumeMounts: [{name: data, mountPath: /data}]
YAML
}

# snapshot_kind KIND PLURAL SCOPE: a stand-in without a schema for a kind of the snapshot API.
snapshot_kind() {
    apply <<YAML
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: $2.snapshot.storage.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, for tests"}
spec:
  group: snapshot.storage.k8s.io
  names: {kind: $1, plural: $2}
  scope: $3
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
YAML
    eventually "the kind $1" kubectl get "$2"
}

# snapshot NAME CLAIM: a VolumeSnapshot, and the content that a snapshot controller would bind to it.
snapshot() {
    apply <<YAML
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: $1}
spec: {source: {persistentVolumeClaimName: $2}}
YAML
    apply <<YAML
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotContent
metadata:
  name: $1
  finalizers: [snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection]
spec:
  driver: csi.heliofs
  deletionPolicy: Delete
  source: {volumeHandle: $(field .spec.csi.volumeHandle pv "$(field .spec.volumeName pvc "$2")")}
  volumeSnapshotRef: {namespace: default, name: $1, uid: $(field .metadata.uid volumesnapshot "$1")}
YAML
    kubectl patch volumesnapshot "$1" --subresource status --type merge \
        -p "{\"status\": {\"boundVolumeSnapshotContentName\": \"$1\"}}" >/dev/null
}

# field JSONPATH ARGUMENT OF `kubectl get`…
field() { kubectl get -o "jsonpath={$1}" "${@:2}"; }
has() { [[ $(field "$2" "$1") == "$3" ]]; }
describes() { [[ $(kubectl describe "$1") == *"$2"* ]]; }
is_gone() { [[ -z $(kubectl get --ignore-not-found -o name "$1") ]]; }
inside() { kubectl exec "$1" -- sh -ec "$2"; }

# admin RELEASE COMMAND: runs a shell command in a metadata node's pod, where $META is the cluster's URL.
admin() { kubectl -n "$1" exec -i "$1-heliofs-meta-0" -- sh -ec "$2"; }

# component RELEASE COMPONENT: the name of its pod.
component() { field '.items[0].metadata.name' -n "$1" pod -l "app.kubernetes.io/component=$2"; }

# eventually WHAT COMMAND…: as `wait_for`, but less often, because each kubectl costs CPU time.
eventually() {
    local what=$1 deadline=$((SECONDS + 240))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "timed out waiting for $what"
        sleep 1
    done
}

running() {
    local name
    for name; do eventually "the pod $name" has "pod/$name" .status.phase Running; done
}
