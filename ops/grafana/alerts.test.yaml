# Tests of alerts.yaml: promtool test rules alerts.test.yaml
# Each lists all alerts that fire. A series has one value a minute; 5+2x3 means 5 7 9 11.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: the only node dies, and so does another program
    interval: 1m
    input_series:
      - { series: 'up{job="live", instance="a"}', values: 1 1 0x20 }
      - { series: 'tallymesh_ready{job="live", instance="a"}', values: 1 1 stale }
      - { series: 'up{job="other", instance="x"}', values: 0x20 }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="TallymeshNodeDown"}', value: 1 }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TallymeshNodeDown"}', value: 1 }
          - { labels: '{alertname="TallymeshNotMonitored"}', value: 1 }

  - name: one of three nodes dies
    interval: 1m
    input_series:
      - { series: 'tallymesh_ready{job="live", instance="a"}', values: 1x20 }
      - { series: 'tallymesh_replicas_wanted{job="live", instance="a"}', values: 3x20 }
      - { series: 'tallymesh_shard_up{job="live", instance="a", shard="0"}', values: 1x20 }
      - { series: 'tallymesh_shard_up{job="live", instance="b", shard="0"}', values: 1x20 }
      - { series: 'tallymesh_shard_up{job="live", instance="c", shard="0"}', values: 1 1 stale }
      - { series: 'tallymesh_member_reachable{job="live", instance="a", member="c"}', values: 1 1 0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TallymeshCopiesMissing"}', value: 1 }
          - { labels: '{alertname="TallymeshNodeNotReached"}', value: 1 }

  - name: three nodes keep one copy on purpose
    interval: 1m
    input_series:
      - { series: 'tallymesh_ready{job="live", instance="a"}', values: 1x20 }
      - { series: 'tallymesh_ready{job="live", instance="b"}', values: 1x20 }
      - { series: 'tallymesh_ready{job="live", instance="c"}', values: 1x20 }
      - { series: 'tallymesh_replicas_wanted{job="live", instance="a"}', values: 1x20 }
      - { series: 'tallymesh_shard_up{job="live", instance="a", shard="0"}', values: 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: a busy replica is scraped 15 s before its leader, beside another cluster; then it stops
    interval: 1m
    input_series:
      - { series: 'tallymesh_ready{job="live", instance="a"}', values: 1x40 }
      - { series: 'tallymesh_shard_committed_index{job="live", instance="a", shard="0"}', values: 3000+12000x40 }
      - { series: 'tallymesh_shard_applied_index{job="live", instance="b", shard="0"}', values: 0+12000x20 240000x20 }
      - { series: 'tallymesh_shard_applied_index{job="staging", instance="x", shard="0"}', values: 7x40 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="TallymeshCopyBehind"}', value: 1 }

  - name: history, backups and exports fail
    interval: 1m
    input_series:
      - { series: 'tallymesh_ready', values: 1x400 }
      - { series: 'tallymesh_history_up', values: 0x400 }
      - { series: 'tallymesh_backup_up', values: 0x400 }
      - { series: 'tallymesh_clickhouse_up', values: 0x400 }
      - { series: 'tallymesh_health_warnings', values: 3x400 }
      - { series: 'tallymesh_shard_files_to_rewrite', values: 2x400 }
      - { series: 'tallymesh_audit_differences', values: 0x10 1x400 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 390m
        exp_samples:
          - { labels: '{alertname="TallymeshHistoryStoreFails"}', value: 1 }
          - { labels: '{alertname="TallymeshBackupsFail"}', value: 1 }
          - { labels: '{alertname="TallymeshExportFails"}', value: 1 }
          - { labels: '{alertname="TallymeshWarns"}', value: 1 }
          - { labels: '{alertname="TallymeshDeletedRowsRemain"}', value: 1 }
          - { labels: '{alertname="TallymeshAuditDiffers"}', value: 1 }

  - name: a node has every fault of its own
    interval: 1m
    input_series:
      - { series: 'tallymesh_ready', values: 0x50 }
      - { series: 'tallymesh_shards_without_leader', values: 1x50 }
      - { series: 'tallymesh_shard_up', values: 0x50 }
      - { series: 'tallymesh_replicas_unequal', values: 1x50 }
      - { series: 'tallymesh_faults', values: 1x50 }
      - { series: 'tallymesh_panics_total', values: 0+1x50 }
      - { series: 'tallymesh_clock_offset_seconds', values: -2x50 }
      - { series: 'tallymesh_peer_certificate_end_timestamp_seconds', values: 86400x50 }
      - { series: 'tallymesh_http_certificate_end_timestamp_seconds', values: 86400x50 }
      - { series: 'tallymesh_log_up', values: 0x50 }
      - { series: 'tallymesh_log_write_pending_seconds', values: 9x50 }
      - { series: 'tallymesh_log_sync_seconds_total', values: 0+30x50 }
      - { series: 'tallymesh_log_syncs_total', values: 0+60x50 }
      - { series: 'tallymesh_disk_read_only', values: 1x50 }
      - { series: 'tallymesh_disk_free_bytes', values: 1000-1x50 }
    promql_expr_test:
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="TallymeshNotReady"}', value: 1 }
          - { labels: '{alertname="TallymeshShardsWithoutLeader"}', value: 1 }
          - { labels: '{alertname="TallymeshShardStopped"}', value: 1 }
          - { labels: '{alertname="TallymeshCopiesDiffer"}', value: 1 }
          - { labels: '{alertname="TallymeshFaults"}', value: 1 }
          - { labels: '{alertname="TallymeshPanicked"}', value: 1 }
          - { labels: '{alertname="TallymeshClockOff"}', value: 1 }
          - { labels: '{alertname="TallymeshCertificateEnds"}', value: 1 }
          - { labels: '{alertname="TallymeshClientCertificateEnds"}', value: 1 }
          - { labels: '{alertname="TallymeshLogFailed"}', value: 1 }
          - { labels: '{alertname="TallymeshDiskHangs"}', value: 1 }
          - { labels: '{alertname="TallymeshSlowDisk"}', value: 1 }
          - { labels: '{alertname="TallymeshDiskNearlyFull"}', value: 1 }
          - { labels: '{alertname="TallymeshDiskFillsWithinADay"}', value: 1 }

  - name: clients are in trouble
    interval: 1m
    input_series:
      - { series: 'tallymesh_ready', values: 1x70 }
      - { series: 'tallymesh_http_requests_total{route="/v1/events", method="POST", status="200"}', values: 0+98x70 }
      - { series: 'tallymesh_http_requests_total{route="/v1/events", method="POST", status="503"}', values: 0+2x70 }
      - { series: 'tallymesh_events_total', values: 0+98x70 }
      - { series: 'tallymesh_rejected_total', values: 0+2x70 }
      - { series: 'tallymesh_dead_letters_not_stored_total', values: 0+1x70 }
      - { series: 'tallymesh_query_seconds{quantile="0.99"}', values: 4x70 }
      - { series: 'tallymesh_shard_over_budget_rows_total{shard="0"}', values: 0+1x70 }
      - { series: 'tallymesh_shard_over_budget_rows_total{shard="1"}', values: 0+1x70 }
      - { series: 'tallymesh_shard_older_than_horizon_total{shard="0"}', values: 0+1x70 }
      - { series: 'tallymesh_shard_older_than_horizon_total{shard="1"}', values: 0+1x70 }
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TallymeshEventsTurnedAway"}', value: 1 }
          - { labels: '{alertname="TallymeshEventsInvalid"}', value: 1 }
          - { labels: '{alertname="TallymeshRefusedEventsLost"}', value: 1 }
          - { labels: '{alertname="TallymeshSlowQueries"}', value: 1 }
          - { labels: '{alertname="TallymeshKeysOverBudget"}', value: 1 }
          - { labels: '{alertname="TallymeshResentTooLate"}', value: 1 }
