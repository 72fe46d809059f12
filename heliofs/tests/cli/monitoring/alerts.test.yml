# For `promtool test rules`. Each alert is silent, then fires, and then resolves. Samples are one
# minute apart, and `1x9` stands for ten samples of 1.
rule_files: [../../../../packaging/monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  - name: HeliofsNodeDown
    interval: 1m
    input_series:
      - series: up{job="heliofs-meta", instance="a"}
        values: 1x9 0x9 1x9
      - series: up{job="heliofs-meta", instance="b"}
        values: 1x29
    alert_rule_test:
      - { alertname: HeliofsNodeDown, eval_time: 11m, exp_alerts: [] }
      - { alertname: HeliofsNodeDown, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsNodeDown", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsAllNodesDown
    interval: 1m
    input_series:
      - series: up{job="heliofs-meta", instance="a"}
        values: 0x29
      - series: up{job="heliofs-meta", instance="b"}
        values: 1x9 0x9 1x9
    alert_rule_test:
      - { alertname: HeliofsAllNodesDown, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsAllNodesDown, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsAllNodesDown", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsNodesMissing
    interval: 1m
    input_series:
      - series: up{job="heliofs-meta", instance="a"}
        values: 1x9 stale _x9 1x9
      - series: up{job="heliofs-meta-other"}
        values: 1x29
    alert_rule_test:
      - { alertname: HeliofsNodesMissing, eval_time: 11m, exp_alerts: [] }
      - { alertname: HeliofsNodesMissing, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsNodesMissing", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsQuorumLost
    interval: 1m
    input_series:
      - series: heliofs_meta_quorum_bool{job="heliofs-meta", instance="a"}
        values: 0x29
      - series: heliofs_meta_quorum_bool{job="heliofs-meta", instance="b"}
        values: 1x9 0x9 1x9
    alert_rule_test:
      - { alertname: HeliofsQuorumLost, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsQuorumLost, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsQuorumLost", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsNodeNotReady
    interval: 1m
    input_series:
      - series: heliofs_meta_ready_bool{job="heliofs-meta"}
        values: 1x9 0x9 1x9
    alert_rule_test:
      - { alertname: HeliofsNodeNotReady, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsNodeNotReady, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsNodeNotReady", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsNoLeader
    interval: 1m
    input_series:
      - series: heliofs_meta_leader_bool{job="heliofs-meta", instance="a"}
        values: 0x29
      - series: heliofs_meta_leader_bool{job="heliofs-meta", instance="b"}
        values: 1x9 0x9 1x9
    alert_rule_test:
      - { alertname: HeliofsNoLeader, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsNoLeader, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsNoLeader", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsNodeBehind
    interval: 1m
    input_series:
      - series: heliofs_meta_committed_index{job="heliofs-meta"}
        values: 100x9 20000x19
      - series: heliofs_meta_applied_index{job="heliofs-meta"}
        values: 90x19 20000x9
    alert_rule_test:
      - { alertname: HeliofsNodeBehind, eval_time: 11m, exp_alerts: [] }
      - { alertname: HeliofsNodeBehind, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsNodeBehind", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsMetadataDiskNearlyFull
    interval: 1m
    input_series:
      - series: heliofs_meta_disk_free_bytes{job="heliofs-meta"}
        values: 2000000000x9 500000000x9 2000000000x9
    alert_rule_test:
      - { alertname: HeliofsMetadataDiskNearlyFull, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsMetadataDiskNearlyFull, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsMetadataDiskNearlyFull", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsMirrorBehind
    interval: 1m
    input_series:
      - series: heliofs_meta_mirror_lag_seconds{job="heliofs-meta", volume="photos"}
        values: 1x9 61+60x9 1x9
    alert_rule_test:
      - { alertname: HeliofsMirrorBehind, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsMirrorBehind, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsMirrorBehind", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsMirrorStalled
    interval: 1m
    input_series:
      - series: heliofs_meta_mirror_stalled_bool{job="heliofs-meta", volume="photos", instance="a"}
        values: 0x9 1x2 stale
      - series: heliofs_meta_mirror_stalled_bool{job="heliofs-meta", volume="photos", instance="b"}
        values: _x13 1x6 0x9
    alert_rule_test:
      - { alertname: HeliofsMirrorStalled, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsMirrorStalled, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsMirrorStalled", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsCopyBacklogStalled
    interval: 1m
    input_series:
      - series: heliofs_meta_copy_pending_segments{job="heliofs-meta", volume="photos"}
        values: 50x69 0x9
      - series: heliofs_meta_copied_segments_total{job="heliofs-meta", volume="photos"}
        values: 0+10x29 290x49
    alert_rule_test:
      - { alertname: HeliofsCopyBacklogStalled, eval_time: 45m, exp_alerts: [] }
      - { alertname: HeliofsCopyBacklogStalled, eval_time: 71m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsCopyBacklogStalled", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsCopiesQuarantined
    interval: 1m
    input_series:
      - series: heliofs_meta_copy_quarantined_segments{job="heliofs-meta", volume="photos"}
        values: 0x9 1x19 0x9
    alert_rule_test:
      - { alertname: HeliofsCopiesQuarantined, eval_time: 24m, exp_alerts: [] }
      - { alertname: HeliofsCopiesQuarantined, eval_time: 31m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsCopiesQuarantined", alertstate="firing"})
        eval_time: 26m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsMirrorDiffers
    interval: 1m
    input_series:
      - series: heliofs_meta_mirror_verify_differing_records{job="heliofs-meta", volume="photos"}
        values: 0x9 1x9 0x9
    alert_rule_test:
      - { alertname: HeliofsMirrorDiffers, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsMirrorDiffers, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsMirrorDiffers", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsMirrorVerifyFailed
    interval: 1m
    input_series:
      - series: heliofs_meta_mirror_verify_failed_bool{job="heliofs-meta", volume="photos"}
        values: 0x9 1x59 0x9
    alert_rule_test:
      - { alertname: HeliofsMirrorVerifyFailed, eval_time: 54m, exp_alerts: [] }
      - { alertname: HeliofsMirrorVerifyFailed, eval_time: 71m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsMirrorVerifyFailed", alertstate="firing"})
        eval_time: 56m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsMirrorVerifyOverdue
    interval: 1m
    input_series:
      - series: heliofs_meta_mirror_verify_due_timestamp_seconds{job="heliofs-meta", volume="photos"}
        values: 600x379 109200x9
    alert_rule_test:
      - { alertname: HeliofsMirrorVerifyOverdue, eval_time: 369m, exp_alerts: [] }
      - { alertname: HeliofsMirrorVerifyOverdue, eval_time: 381m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsMirrorVerifyOverdue", alertstate="firing"})
        eval_time: 372m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsBackupBehind
    interval: 1m
    input_series:
      - series: heliofs_meta_backup_age_seconds{job="heliofs-meta", volume="photos"}
        values: 1x9 121+60x9 1x9
    alert_rule_test:
      - { alertname: HeliofsBackupBehind, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsBackupBehind, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsBackupBehind", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsBackupFails
    interval: 1m
    input_series:
      - series: heliofs_meta_backup_failing_bool{job="heliofs-meta", volume="photos"}
        values: 0x9 1x39 0x9
    alert_rule_test:
      - { alertname: HeliofsBackupFails, eval_time: 39m, exp_alerts: [] }
      - { alertname: HeliofsBackupFails, eval_time: 51m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsBackupFails", alertstate="firing"})
        eval_time: 41m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsBackupDamaged
    interval: 1m
    input_series:
      - series: heliofs_meta_backup_verify_failed_bool{job="heliofs-meta", volume="photos"}
        values: 0x9 1x9 0x9
    alert_rule_test:
      - { alertname: HeliofsBackupDamaged, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsBackupDamaged, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsBackupDamaged", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsBucketUnusable
    interval: 1m
    input_series:
      - series: heliofs_meta_problems_count{job="heliofs-meta", kind="bucket", level="critical"}
        values: 0x9 1x19 0x9
    alert_rule_test:
      - { alertname: HeliofsBucketUnusable, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsBucketUnusable, eval_time: 35m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsBucketUnusable", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsBucketCredentialsExpiring
    interval: 1m
    input_series:
      - series: heliofs_meta_problems_count{job="heliofs-meta", kind="bucket-credentials"}
        values: 0x9 1x19 0x9
    alert_rule_test:
      - { alertname: HeliofsBucketCredentialsExpiring, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsBucketCredentialsExpiring, eval_time: 35m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsBucketCredentialsExpiring", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsVolumeReadOnly
    interval: 1m
    input_series:
      - series: heliofs_meta_problems_count{job="heliofs-meta", kind="demoted"}
        values: 0x9 1x19 0x9
    alert_rule_test:
      - { alertname: HeliofsVolumeReadOnly, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsVolumeReadOnly, eval_time: 35m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsVolumeReadOnly", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsHealthUnknown
    interval: 1m
    input_series:
      - series: heliofs_meta_problems_count{job="heliofs-meta", kind="cluster"}
        values: 0x9 1x19 0x9
    alert_rule_test:
      - { alertname: HeliofsHealthUnknown, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsHealthUnknown, eval_time: 35m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsHealthUnknown", alertstate="firing"})
        eval_time: 21m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsSeparateClusters
    interval: 1m
    input_series:
      - series: heliofs_meta_cluster_id_number{job="heliofs-meta", instance="a"}
        values: 7x39
      - series: heliofs_meta_cluster_id_number{job="heliofs-meta", instance="b"}
        values: 0x9 8x19 7x9
    alert_rule_test:
      - { alertname: HeliofsSeparateClusters, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsSeparateClusters, eval_time: 35m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsSeparateClusters", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsQuotaNearlyFull
    interval: 1m
    input_series:
      - series: heliofs_meta_quota_used_ratio{job="heliofs-meta", volume="photos", kind="user", resource="bytes"}
        values: 0.8x9 0.95x19 0.5x9
    alert_rule_test:
      - { alertname: HeliofsQuotaNearlyFull, eval_time: 24m, exp_alerts: [] }
      - { alertname: HeliofsQuotaNearlyFull, eval_time: 31m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsQuotaNearlyFull", alertstate="firing"})
        eval_time: 26m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsQuotaFull
    interval: 1m
    input_series:
      - series: heliofs_meta_quota_used_ratio{job="heliofs-meta", volume="photos", kind="volume", resource="inodes"}
        values: 0.95x9 1x9 0.95x9
    alert_rule_test:
      - { alertname: HeliofsQuotaFull, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsQuotaFull, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsQuotaFull", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsCertificateExpiring
    interval: 1m
    input_series:
      - series: heliofs_tls_certificate_expiry_timestamp_seconds{job="heliofs-meta", kind="server", subject="CN=a"}
        values: 1210200x29 9000000x9
    alert_rule_test:
      - { alertname: HeliofsCertificateExpiring, eval_time: 24m, exp_alerts: [] }
      - { alertname: HeliofsCertificateExpiring, eval_time: 31m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsCertificateExpiring", alertstate="firing"})
        eval_time: 27m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsCertificateRejected
    interval: 1m
    input_series:
      - series: heliofs_tls_reload_failed_bool{job="heliofs-meta"}
        values: 0x9 1x9 0x9
    alert_rule_test:
      - { alertname: HeliofsCertificateRejected, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsCertificateRejected, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsCertificateRejected", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsTokenExpiring
    interval: 1m
    input_series:
      - series: heliofs_meta_token_expiry_timestamp_seconds{job="heliofs-meta", token="ci"}
        values: 605400x29 stale
      - series: heliofs_meta_token_expiry_timestamp_seconds{job="heliofs-meta", token="long-expired"}
        values: -90000x39
    alert_rule_test:
      - { alertname: HeliofsTokenExpiring, eval_time: 24m, exp_alerts: [] }
      - { alertname: HeliofsTokenExpiring, eval_time: 31m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsTokenExpiring", alertstate="firing"})
        eval_time: 27m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsClientNotReady
    interval: 1m
    input_series:
      - series: heliofs_client_ready{job="heliofs-mount", volume="photos"}
        values: 1x9 0x9 1x9
    alert_rule_test:
      - { alertname: HeliofsClientNotReady, eval_time: 11m, exp_alerts: [] }
      - { alertname: HeliofsClientNotReady, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsClientNotReady", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsDataNotStored
    interval: 1m
    input_series:
      - series: heliofs_fuse_unsaved_oldest_seconds{job="heliofs-mount", volume="photos"}
        values: 1x9 121+60x9 0x9
    alert_rule_test:
      - { alertname: HeliofsDataNotStored, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsDataNotStored, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsDataNotStored", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsChangesLost
    interval: 1m
    input_series:
      - series: heliofs_fuse_ahead_lost_total{job="heliofs-mount", volume="photos"}
        values: 0x9 1x19
    alert_rule_test:
      - { alertname: HeliofsChangesLost, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsChangesLost, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsChangesLost", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsDataLost
    interval: 1m
    input_series:
      - series: heliofs_fuse_data_lost_total{job="heliofs-mount", volume="photos", reason="conflict"}
        values: 0x9 1x19
    alert_rule_test:
      - { alertname: HeliofsDataLost, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsDataLost, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsDataLost", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsRejectedDataSaved
    interval: 1m
    input_series:
      - series: heliofs_fuse_conflict_records{job="heliofs-mount", volume="photos"}
        values: 0x9 2x9 0x9
    alert_rule_test:
      - { alertname: HeliofsRejectedDataSaved, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsRejectedDataSaved, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsRejectedDataSaved", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsBucketFails
    interval: 1m
    input_series:
      - series: heliofs_blockstore_failures_total{job="heliofs-mount", volume="photos"}
        values: 0x9 1+1x9 10x9
    alert_rule_test:
      - { alertname: HeliofsBucketFails, eval_time: 14m, exp_alerts: [] }
      - { alertname: HeliofsBucketFails, eval_time: 26m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsBucketFails", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsDamagedData
    interval: 1m
    input_series:
      - series: heliofs_blockstore_corrupt_pages_total{job="heliofs-mount", volume="photos"}
        values: 0x9 1x69
    alert_rule_test:
      - { alertname: HeliofsDamagedData, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsDamagedData, eval_time: 71m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsDamagedData", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsCacheDiskFull
    interval: 1m
    input_series:
      - series: heliofs_blockstore_disk_caches_full{job="heliofs-mount", volume="photos"}
        values: 0x9 1x19 0x9
    alert_rule_test:
      - { alertname: HeliofsCacheDiskFull, eval_time: 24m, exp_alerts: [] }
      - { alertname: HeliofsCacheDiskFull, eval_time: 31m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsCacheDiskFull", alertstate="firing"})
        eval_time: 26m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: HeliofsProxyUploadsOverdue
    interval: 1m
    input_series:
      - series: heliofs_proxy_dirty_oldest_seconds{job="heliofs-proxy"}
        values: 5x9 301+60x9 0x9
    alert_rule_test:
      - { alertname: HeliofsProxyUploadsOverdue, eval_time: 9m, exp_alerts: [] }
      - { alertname: HeliofsProxyUploadsOverdue, eval_time: 21m, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertname="HeliofsProxyUploadsOverdue", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: "{}", value: 1 }]
