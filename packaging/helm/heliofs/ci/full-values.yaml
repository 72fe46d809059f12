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
  controller:
    watchClaims: false
    sidecars: [{name: provisioner, image: provisioner}]
    secretNamespaces: [team]
storageClass: {default: true, mountOptions: [close-sync]}
proxy: {replicas: 2}
gateway: {replicas: 2}
