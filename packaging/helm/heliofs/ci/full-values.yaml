# Every optional part of a source, with the user's own Secrets.
volume:
  bucket: https://s3.example/data
  credentialsSecret: bucket
  bucketCA: PEM
  passphraseSecret: passphrase
  flags: [--trash-days=7]
tokens: {adminSecret: admin, clientSecret: client}
tls: {existingSecret: tls}
serviceAccountAnnotations: {example.com/role: storage}
meta: {replicas: 5, storageClassName: fast, antiAffinity: required, sealKeySecret: seal}
csi:
  otherClusters: ["helio://far.example"]
  collector: {otherVolumes: [{name: photos, secret: photos}]}
  mounter: {extraEnv: [{name: RUST_LOG, value: debug}]}
  controller:
    watchClaims: false
    sidecars: [{name: provisioner, image: provisioner}]
    secretNamespaces: [team]
storageClass: {default: true, mountOptions: [deferred]}
proxy: {replicas: 2}
gateway: {replicas: 2}
ipv6: true
serviceMonitor: {enabled: true, interval: 30s, labels: {release: prometheus}}
podLabels: {team: storage}
podAnnotations: {example.com/owner: storage}
extraEnv: [{name: TZ, value: UTC}]
tolerations: [{key: storage, operator: Exists}]
priorityClassName: storage
podSecurityContext: {runAsUser: 1000650000, fsGroup: 1000650000}
setup: {podLabels: {mesh: "off"}, securityContext: {runAsNonRoot: true}}
