# Prometheus alert rules. Give each cluster's nodes their own job whose name begins with heliofs-meta, and put mounts in
# jobs whose names begin with heliofs-mount.
groups:
  - name: heliofs-nodes
    rules:
      - alert: HeliofsNodeDown
        expr: up{job=~"heliofs-meta.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Metadata node {{ $labels.instance }} is down"
          description: "Start it again, or replace it if its disk is lost. `heliofs raft status` says why a node stopped."
      - alert: HeliofsAllNodesDown
        expr: max by (job) (up{job=~"heliofs-meta.*"}) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "All metadata nodes of {{ $labels.job }} are down"
          description: "Start the nodes. If the region is lost, promote a mirror."
      - alert: HeliofsNodesMissing
        # Service discovery removes dead targets, and then there is no `up` that could be 0.
        expr: max by (job) (max_over_time(up{job=~"heliofs-meta.*"}[1d])) unless max by (job) (up)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has no targets left for {{ $labels.job }}"
          description: "Check the nodes and service discovery. If you removed the cluster, silence this alert for a day."
      - alert: HeliofsQuorumLost
        expr: max by (job) (heliofs_meta_quorum_bool) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has lost its quorum"
          description: "Start the missing nodes or repair the network. The nodes log why their vote requests fail."
      - alert: HeliofsNodeNotReady
        expr: heliofs_meta_ready_bool == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Metadata node {{ $labels.instance }} runs but cannot serve"
          description: "Its /ready endpoint gives the reason."
      - alert: HeliofsNoLeader
        expr: max by (job) (heliofs_meta_leader_bool) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has no leader, so its metadata is unavailable"
          description: "A majority of the nodes must run and reach one another."
      - alert: HeliofsNodeBehind
        expr: heliofs_meta_committed_index - heliofs_meta_applied_index > 10000
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} applies changes too slowly"
          description: "Its disk or CPU is too slow or overloaded."
      - alert: HeliofsMetadataDiskNearlyFull
        expr: heliofs_meta_disk_free_bytes < 2^30
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
          description: "Below 256 MiB the node gives up leadership. If a majority of the nodes is that full, writes fail with ENOSPC."
      - alert: HeliofsMirrorBehind
        expr: heliofs_meta_mirror_lag_seconds > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The mirror of {{ $labels.volume }} is {{ $value | humanizeDuration }} behind"
          description: "`heliofs mirror status` at the mirror shows what it is waiting for."
  # The leader exports these metrics. The rules drop `instance`, so that an alert survives a change of leader.
  - name: heliofs-volumes
    rules:
      - alert: HeliofsMirrorStalled
        expr: max by (job, volume) (heliofs_meta_mirror_stalled_bool) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The mirror of {{ $labels.volume }} does not follow its source"
          description: "`heliofs mirror status` at the mirror gives the reason."
      - alert: HeliofsCopyBacklogStalled
        expr: >-
          max by (job, volume) (heliofs_meta_copy_pending_segments) > 0
          unless on (job, volume) increase(heliofs_meta_copied_segments_total[10m]) > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "Objects of {{ $labels.volume }} are not being copied into the replica bucket"
          description: "Check that a worker or mount runs copy tasks, and read its log."
      - alert: HeliofsCopiesQuarantined
        expr: max by (job, volume) (heliofs_meta_copy_quarantined_segments) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Some objects of {{ $labels.volume }} cannot be copied into the replica bucket"
          description: "See `heliofs mirror status`, and run `heliofs fsck` at the source."
      - alert: HeliofsMirrorDiffers
        expr: max by (job, volume) (heliofs_meta_mirror_verify_differing_records) > 0
        labels: { severity: critical }
        annotations:
          summary: "The mirror of {{ $labels.volume }} differs from its source"
          description: "`heliofs mirror verify` lists the records, and `heliofs mirror reload` replaces them."
      - alert: HeliofsMirrorVerifyFailed
        # Two retries fit into this time.
        expr: max by (job, volume) (heliofs_meta_mirror_verify_failed_bool) == 1
        for: 45m
        labels: { severity: warning }
        annotations:
          summary: "The mirror of {{ $labels.volume }} cannot be compared with its source"
          description: "The log of the mirror's leader gives the reason."
      - alert: HeliofsMirrorVerifyOverdue
        expr: time() - max by (job, volume) (heliofs_meta_mirror_verify_due_timestamp_seconds) > 0
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "The comparison of {{ $labels.volume }} with its source is overdue"
          description: "See `heliofs mirror status` and the log of the mirror's leader."
      - alert: HeliofsBackupBehind
        expr: max by (job, volume) (heliofs_meta_backup_age_seconds) > 120
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The backup of {{ $labels.volume }} is not up to date"
          description: "`heliofs backup status` gives the reason. The metadata nodes must be able to write to the backup's bucket."
      - alert: HeliofsBackupFails
        expr: max by (job, volume) (heliofs_meta_backup_failing_bool) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.volume }} cannot be written or expired"
          description: "`heliofs backup status` gives the reason. Deleted data is retained meanwhile."
      - alert: HeliofsBackupDamaged
        expr: max by (job, volume) (heliofs_meta_backup_verify_failed_bool) == 1
        labels: { severity: critical }
        annotations:
          summary: "The verification of the backup of {{ $labels.volume }} found damage"
          description: "`heliofs backup verify` names the damage and what can still be restored."
      - alert: HeliofsBucketUnusable
        expr: max by (job, volume) (heliofs_meta_problems_count{kind="bucket", level="critical"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A bucket of {{ $labels.volume }} cannot be used"
          description: "`heliofs status` names the bucket and the cause."
      - alert: HeliofsBucketCredentialsExpiring
        expr: max by (job, volume) (heliofs_meta_problems_count{kind="bucket-credentials"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Bucket credentials of {{ $labels.volume }} expire within 7 days, or have expired"
          description: "`heliofs status` names the bucket. Replace its SAS token."
      - alert: HeliofsVolumeReadOnly
        expr: max by (job, volume) (heliofs_meta_problems_count{kind=~"fenced|demoted"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.volume }} has become read-only"
          description: "`heliofs status` gives the reason and says what to do."
      - alert: HeliofsHealthUnknown
        expr: max by (job, volume) (heliofs_meta_problems_count{kind="cluster"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The leader of {{ $labels.job }} cannot assess its cluster"
          description: "The alerts for buckets and read-only volumes cannot fire. Check that the leader reaches its own advertised address."
      - alert: HeliofsSeparateClusters
        expr: max by (job) (heliofs_meta_cluster_id_number) != min by (job) (heliofs_meta_cluster_id_number > 0)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The nodes of {{ $labels.job }} belong to separate clusters"
          description: "They do not replicate to each other. Run `heliofs raft status` with the addresses of all nodes."
      - alert: HeliofsQuotaNearlyFull
        expr: max by (job, volume, kind, resource) (heliofs_meta_quota_used_ratio) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A {{ $labels.kind }} quota of {{ $labels.volume }} has used {{ $value | humanizePercentage }} of its {{ $labels.resource }}"
          description: "See `heliofs quota list` and `heliofs status`. Remove files or raise the limit."
      - alert: HeliofsQuotaFull
        # The write that would exceed a quota is rejected, so its use rarely reaches 100%.
        expr: max by (job, volume, kind, resource) (heliofs_meta_quota_used_ratio) >= 0.99
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A {{ $labels.kind }} quota of {{ $labels.volume }} has run out of {{ $labels.resource }}"
          description: "Writes fail with EDQUOT or ENOSPC. Remove files or raise the limit."
  - name: heliofs-credentials
    rules:
      - alert: HeliofsCertificateExpiring
        expr: heliofs_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.kind }} certificate {{ $labels.subject }} of {{ $labels.instance }} has less than 14 days left"
          description: "Replace the file. The process loads it without a restart."
      - alert: HeliofsCertificateRejected
        expr: heliofs_tls_reload_failed_bool == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has rejected its changed certificate files"
          description: "It keeps the previous ones until it restarts. Its log says what to correct."
      - alert: HeliofsTokenExpiring
        # Expired tokens stay in the list, so the alert ends a day after the expiry.
        expr: max by (job, token) (heliofs_meta_token_expiry_timestamp_seconds) - time() < 7 * 86400 > -86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The access token {{ $labels.token }} expires within 7 days or has just expired"
          description: "Give its users a new token, and then delete this one."
  - name: heliofs-mounts
    rules:
      - alert: HeliofsClientNotReady
        expr: heliofs_client_ready == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot serve {{ $labels.volume }}"
          description: "The /ready endpoint of this mount, gateway, proxy or worker gives the reason."
      - alert: HeliofsDataNotStored
        # This exceeds the largest --flush-age. Raise it if you use a longer --upload-delay.
        expr: heliofs_fuse_unsaved_oldest_seconds > 120
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has had unflushed data of {{ $labels.volume }} for {{ $value | humanizeDuration }}"
          description: "The data is lost if this machine fails. The mount's log says why it cannot be uploaded."
      - alert: HeliofsChangesLost
        expr: increase(heliofs_fuse_ahead_lost_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost deferred operations of {{ $labels.volume }}"
          description: "The mount's log names them."
      - alert: HeliofsDataLost
        expr: increase(heliofs_fuse_data_lost_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost file data of {{ $labels.volume }} ({{ $labels.reason }})"
          description: "The mount's log names the files. `heliofs staging ls CACHE-DIR` lists the saved copies."
      - alert: HeliofsRejectedDataSaved
        # Also covers losses that no scrape saw: at a forced unmount, or while a mount started.
        expr: heliofs_fuse_conflict_records > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has saved data that is missing from {{ $labels.volume }}"
          description: "Recover it with `heliofs staging export`, then remove it with `heliofs staging rm`."
      - alert: HeliofsBucketFails
        expr: rate(heliofs_blockstore_failures_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Requests from {{ $labels.instance }} to the bucket of {{ $labels.volume }} are failing"
          description: "Reads fail with EIO, and new data is kept in memory. The mount's log has the bucket's responses."
      - alert: HeliofsDamagedData
        expr: increase(heliofs_blockstore_corrupt_pages_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has detected corrupt data in {{ $labels.volume }}"
          description: "No application received it. `heliofs fsck` shows whether the bucket or a local disk is at fault."
      - alert: HeliofsCacheDiskFull
        expr: heliofs_blockstore_disk_caches_full > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} has stopped caching on a disk that is too full"
          description: "Free some space on it, or change --cache-dir and --free-space-ratio."
      - alert: HeliofsProxyUploadsOverdue
        expr: heliofs_proxy_dirty_oldest_seconds > 300
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has writes that are overdue for upload"
          description: "Mirrors stall until they are uploaded. Do not delete the proxy's --disk-folder. Its log says why uploads fail."
