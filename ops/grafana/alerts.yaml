# Alert rules for a Prometheus that scrapes /metrics of every node; name this file in its `rule_files`.
# Give each cluster a `job` of its own. After a change: promtool test rules alerts.test.yaml
groups:
  - name: tallymesh
    rules:
      # A node that is down reports nothing, so no other rule fires for it.
      - alert: TallymeshNodeDown
        expr: up == 0 and on (job, instance) last_over_time(tallymesh_ready[7d])
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is down, or refuses the key of Prometheus."
      - alert: TallymeshNotMonitored
        expr: absent(tallymesh_ready)
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "No node of Tallymesh is being scraped. See the targets of Prometheus."
      - alert: TallymeshNotReady
        expr: tallymesh_ready == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} takes no writes. GET /ready says why."
      - alert: TallymeshShardsWithoutLeader
        expr: max by (job) (tallymesh_shards_without_leader) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} shards have no leader with a majority: what is sent there is refused. tallymesh cluster status"
      - alert: TallymeshDiskHangs
        expr: tallymesh_log_write_pending_seconds > 3
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} does not end a write. Other nodes lead in its place."
      - alert: TallymeshDiskNearlyFull
        expr: tallymesh_disk_read_only == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is nearly full."
      - alert: TallymeshNodeNotReached
        expr: max by (job, member) (1 - tallymesh_member_reachable) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} is not reached by every node. If it is lost for good: tallymesh cluster remove {{ $labels.member }}"
      - alert: TallymeshCopiesDiffer
        expr: max by (job) (tallymesh_replicas_unequal) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Copies of a shard differ, and are not made anew by themselves. GET /health names it."
      - alert: TallymeshFaults
        expr: tallymesh_faults > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A part of {{ $labels.instance }} keeps failing or has stopped. tallymesh cluster actors"
      - alert: TallymeshClockOff
        expr: abs(tallymesh_clock_offset_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} s off: the node leads nothing until it is set."
      - alert: TallymeshCertificateEnds
        expr: tallymesh_peer_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} for other nodes ends in less than two weeks. A new file is taken up without a restart."
      - alert: TallymeshClientCertificateEnds
        expr: tallymesh_http_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} for clients ends in less than two weeks. A new file is taken up without a restart."
      - alert: TallymeshRefusedEventsLost
        expr: increase(tallymesh_dead_letters_not_stored_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not keep events that it refused."
      # Nodes are scraped at different moments, and a busy shard adds thousands of entries in between.
      - alert: TallymeshCopyBehind
        expr: max by (job, shard) (tallymesh_shard_committed_index offset 2m) - on (job, shard) group_right () tallymesh_shard_applied_index > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The copy of shard {{ $labels.shard }} on {{ $labels.instance }} is more than two minutes behind. tallymesh cluster shards"
      - alert: TallymeshDiskFillsWithinADay
        expr: predict_linear(tallymesh_disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day if it goes on like this. tallymesh lake status"
      - alert: TallymeshHistoryStoreFails
        expr: tallymesh_history_up == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot upload history, which piles up on its disk. tallymesh health"
      - alert: TallymeshDeletedRowsRemain
        expr: max by (job, shard) (tallymesh_shard_files_to_rewrite) > 0
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} files of shard {{ $labels.shard }} still hold deleted or replaced rows. tallymesh health"
      - alert: TallymeshAuditDiffers
        expr: tallymesh_audit_differences > 0
        labels: { severity: warning }
        annotations:
          summary: "The last audit of {{ $labels.instance }} found differences in the layer {{ $labels.layer }}. tallymesh audit"
      - alert: TallymeshBackupsFail
        expr: min by (job) (tallymesh_backup_up) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A backup has failed, is late or lacks files, or a node cannot use `backup.url`. tallymesh health"
      - alert: TallymeshExportFails
        expr: tallymesh_clickhouse_up == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot export everything to ClickHouse. tallymesh health"
      - alert: TallymeshWarns
        expr: tallymesh_health_warnings > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} has had warnings for an hour. tallymesh health"
      - alert: TallymeshEventsTurnedAway
        expr: |
          sum by (job) (rate(tallymesh_http_requests_total{route="/v1/events", method="POST", status=~"429|503|507"}[5m]))
            / sum by (job) (rate(tallymesh_http_requests_total{route="/v1/events", method="POST"}[5m])) > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests with events are turned away for want of room or a majority. GET /health"
      - alert: TallymeshEventsInvalid
        expr: |
          sum by (job) (rate(tallymesh_rejected_total[10m]))
            / (sum by (job) (rate(tallymesh_events_total[10m])) + sum by (job) (rate(tallymesh_rejected_total[10m]))) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the events are refused, and kept. tallymesh dead-letters says why."
      - alert: TallymeshSlowQueries
        expr: tallymesh_query_seconds{quantile="0.99"} > 3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One query of a hundred takes {{ $value }} s at {{ $labels.instance }}. tallymesh queries"
      - alert: TallymeshSlowDisk
        expr: rate(tallymesh_log_sync_seconds_total[5m]) / rate(tallymesh_log_syncs_total[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A sync of the log takes {{ $value }} s on {{ $labels.instance }}, and every event waits for one."
      - alert: TallymeshKeysOverBudget
        expr: max by (job) (rate(tallymesh_shard_over_budget_rows_total[10m])) > 0
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "A metric has more combinations of values than its budget: new ones count as __other__. /v1/metrics names it."
      - alert: TallymeshLogFailed
        expr: tallymesh_log_up == 0
        labels: { severity: critical }
        annotations:
          summary: "The log of {{ $labels.instance }} takes no more writes: its disk refused one. Other nodes go on; look at the disk, then start the node again."
      - alert: TallymeshShardStopped
        expr: tallymesh_shard_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Shard {{ $labels.shard }} has stopped on {{ $labels.instance }}. GET /health says why."
      - alert: TallymeshCopiesMissing
        expr: count by (job) (sum by (job, shard) (tallymesh_shard_up) < on (job) group_left () max by (job) (tallymesh_replicas_wanted))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards have fewer copies than they should: one more loss may stop them. tallymesh cluster status"
      - alert: TallymeshPanicked
        expr: increase(tallymesh_panics_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A request to {{ $labels.instance }} ended in a panic. That is a bug: the node's log has it, with the request's id."
      - alert: TallymeshResentTooLate
        expr: max by (job) (rate(tallymesh_shard_older_than_horizon_total[1h])) > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "Events arrive later than `dedup.horizon` after their time: sent twice, they would count twice."
