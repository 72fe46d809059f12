# Rules for Prometheus. They expect each cluster's nodes under a job of its own whose name begins with heliofs-meta, and mounts under
# jobs whose names begin with heliofs-mount.
groups:
  - name: heliofs-nodes
    rules:
      - alert: HeliofsNodeDown
        expr: up{job=~"heliofs-meta.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Metadata node {{ $labels.instance }} does not answer"
          description: "Start it again, or replace it if its disk is lost. `heliofs raft status` says why a node stopped."
      - alert: HeliofsNoLeader
        expr: max by (job) (heliofs_meta_leader_bool) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} leads: nothing can be read or changed"
          description: "A majority of the nodes must run and reach one another."
      - alert: HeliofsNodeBehind
        expr: heliofs_meta_committed_index - heliofs_meta_applied_index > 10000
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} applies changes too slowly"
          description: "Its disk or its processor is too slow, or busy with something else."
      - alert: HeliofsMetadataDiskNearlyFull
        expr: heliofs_meta_disk_free_bytes < 2^30
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: "Below 256 MiB it gives up the lead; if a majority of the nodes is so, new data gets ENOSPC."
      - alert: HeliofsMirrorBehind
        expr: heliofs_meta_mirror_lag_seconds > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The mirror of {{ $labels.volume }} is {{ $value | humanizeDuration }} behind"
          description: "`heliofs mirror status` at the mirror says what it waits for."
  - name: heliofs-mounts
    rules:
      - alert: HeliofsDataNotStored
        # Longer than --flush-age may be. Where --upload-delay is longer, raise it.
        expr: heliofs_fuse_unsaved_oldest_seconds > 120
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has held data of {{ $labels.volume }} for {{ $value | humanizeDuration }}"
          description: "It would be lost with the machine. The mount's log says why it can't be stored."
      - alert: HeliofsChangesLost
        expr: increase(heliofs_fuse_ahead_lost_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost changes of {{ $labels.volume }}"
          description: "The mount's log names them."
      - alert: HeliofsBucketFails
        expr: rate(heliofs_blockstore_failures_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The bucket of {{ $labels.volume }} fails for {{ $labels.instance }}"
          description: "Reads end with EIO, and new data is kept in memory. The mount's log has the bucket's answers."
      - alert: HeliofsDamagedData
        expr: increase(heliofs_blockstore_corrupt_pages_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has read data of {{ $labels.volume }} that is damaged"
          description: "No program got it. `heliofs fsck` finds out whether the bucket or a local disk is to blame."
      - alert: HeliofsCacheDiskFull
        expr: heliofs_blockstore_disk_caches_full > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} caches nothing more on a disk that is too full"
          description: "Make room there, or see --cache-dir and --free-space-ratio."
      - alert: HeliofsProxyUploadsOverdue
        expr: heliofs_proxy_dirty_oldest_seconds > 300
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} holds writes that the bucket lacks"
          description: "Mirrors stand still meanwhile. Keep its disk folder; its log says why uploads fail."
