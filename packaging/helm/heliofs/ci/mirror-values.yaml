# A mirror with a replica bucket, without TLS.
mirror: {source: "helio://source.example", tokenSecret: replication}
volume: {bucket: "https://s3.example/replica"}
tls: {enabled: false}
proxy: {replicas: 1}
gateway: {replicas: 1}
