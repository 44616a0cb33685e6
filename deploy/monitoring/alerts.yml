# Prometheus rules for trmq. The name of the scrape job must contain "trmq".
# Installations with equal names of clusters and groups must differ in the label `namespace` or `trmq_release`.
# The Helm chart has a copy of this file.
groups:
  - name: trmq
    rules:
      - alert: TrmqDown
        expr: up{job=~".*trmq.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The server at {{ $labels.instance }} does not answer."
          runbook: docs/reference/alerts.md
      - alert: TrmqNotReady
        expr: trmq_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The server at {{ $labels.instance }} is running, but is not ready to serve."
          runbook: docs/reference/alerts.md
      - alert: TrmqNoMaster
        # A pod that is gone has no target, so TrmqDown misses it. The last two lines let a running group gain or lose `trmq_release`.
        expr: >-
          max by (namespace, trmq_release, cluster, node_id) (max_over_time(trmq_master[1h]))
          unless max by (namespace, trmq_release, cluster, node_id) (trmq_master) == 1
          unless max by (namespace, cluster, node_id) (trmq_master) == 1
          unless on (namespace, cluster, node_id) trmq_master{trmq_release=""} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.trmq_release }}{{ . }}: {{ end }}Broker group {{ $labels.node_id }} has no master."
          runbook: docs/reference/alerts.md
      - alert: TrmqReplicasMissing
        expr: >-
          max by (namespace, trmq_release, cluster, node_id) (trmq_replicas_in_sync)
          < max by (namespace, trmq_release, cluster, node_id) (max_over_time(trmq_replicas_expected[1d]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Broker group {{ $labels.node_id }} has only {{ $value }} replicas in sync.
          runbook: docs/reference/alerts.md
      - alert: TrmqReplicationLag
        expr: trmq_replication_lag_seconds > 1 * 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Slave {{ $labels.slave }} of {{ $labels.node_id }} is {{ $value | humanizeDuration }} behind.
          runbook: docs/reference/alerts.md
      - alert: TrmqStandbyLag
        expr: max by (namespace, trmq_release, cluster, node_id, standby) (trmq_standby_lag_seconds) > 1 * 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Standby {{ $labels.standby }} of {{ $labels.node_id }} is {{ $value | humanizeDuration }} behind.
          runbook: docs/reference/alerts.md
      - alert: TrmqStandbyMissing
        expr: max by (namespace, trmq_release, cluster, node_id, standby) (trmq_standby_connected) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Standby {{ $labels.standby }} of {{ $labels.node_id }} is not replicating the log.
          runbook: docs/reference/alerts.md
      - alert: TrmqAwaitsConsent
        expr: max by (namespace, trmq_release, cluster, node_id) (trmq_awaits_consent) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Most voters of broker group {{ $labels.node_id }} have lost their data: restore it, or confirm the possible loss.
          runbook: docs/reference/alerts.md
      - alert: TrmqLostMessages
        expr: max by (namespace, trmq_release, cluster, node_id) (trmq_lost_messages) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            A forced switch of {{ $labels.node_id }} has lost {{ $value }} messages: send them again with `trmq ha resend`.
          runbook: docs/reference/alerts.md
      - alert: TrmqFrequentElections
        expr: max by (namespace, trmq_release, cluster, node_id) (increase(trmq_elections_total[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Broker group {{ $labels.node_id }} changes its master again and again.
          runbook: docs/reference/alerts.md
      - alert: TrmqUnfit
        # TrmqDiskNearlyFull tells of a full disk, and TrmqDamaged of damage.
        expr: trmq_unfit{reason!~"no_room|damaged"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The broker at {{ $labels.instance }} is unhealthy: {{ $labels.reason }}."
          runbook: docs/reference/alerts.md
      - alert: TrmqDamaged
        expr: trmq_damaged_parts > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The data directory of the broker at {{ $labels.instance }} is damaged, and is not repaired yet."
          runbook: docs/reference/alerts.md
      - alert: TrmqDamageRepaired
        # A repair at the broker's start comes before the first scrape, so the counter does not rise.
        expr: >-
          increase(trmq_damage_repaired_total[1h]) > 0
          or (trmq_damage_repaired_total > 0 unless trmq_damage_repaired_total offset 1h > 0)
        labels: {severity: warning}
        annotations:
          summary: "The broker at {{ $labels.instance }} has repaired damage in its data directory: check its disk."
          runbook: docs/reference/alerts.md
      - alert: TrmqMasterUnreachable
        expr: trmq_proxy_master_unreachable == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The proxy at {{ $labels.instance }} cannot reach the master of {{ $labels.broker_group }}."
          runbook: docs/reference/alerts.md
      - alert: TrmqSendsFailing
        expr: >-
          sum by (namespace, trmq_release, cluster, node_id)
          (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_.*", response_code!~"success|"}[5m]))
          / sum by (namespace, trmq_release, cluster, node_id)
          (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_.*"}[5m])) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            {{ $value | humanizePercentage }} of the sends to {{ $labels.node_id }} get no SEND_OK.
          runbook: docs/reference/alerts.md
      - alert: TrmqDiskFilling
        expr: trmq_disk_full_seconds < 240 * 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} reaches its limit in {{ $value | humanizeDuration }}."
          runbook: docs/reference/alerts.md
      - alert: TrmqDiskNearlyFull
        # A busy broker keeps its disk 85 % full of finished messages, and deletes these as it needs room.
        expr: >-
          trmq_disk_used_ratio > trmq_disk_limit_ratio - 0.02
          or trmq_disk_used_ratio and trmq_disk_used_ratio - trmq_disk_freeable_ratio > trmq_disk_limit_ratio - 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
          runbook: docs/reference/alerts.md
      - alert: TrmqRetentionHeld
        expr: max by (namespace, trmq_release, cluster, node_id, topic, consumer_group) (trmq_retention_held_bytes)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end }}Topic {{ $labels.topic }} keeps {{ $value | humanize1024 }}B of the log on
            {{ $labels.node_id }}{{ with $labels.consumer_group }}, until group {{ . }} has read it. If that group is gone, run
            `trmq group delete '{{ . }}' --topic '{{ $labels.topic }}' --yes`{{ end }}.
          runbook: docs/reference/alerts.md
      - alert: TrmqConsumerLag
        expr: >-
          max by (namespace, trmq_release, cluster, consumer_group, topic)
          (rocketmq_consumer_lag_latency_milliseconds{is_system="false"}) / 1000 > 5 * 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ with $labels.trmq_release }}{{ . }}: {{ end -}}
            Consumer group {{ $labels.consumer_group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}.
          runbook: docs/reference/alerts.md
      - alert: TrmqConsumerStuck
        expr: max by (namespace, trmq_release, cluster, consumer_group) (trmq_consumer_group_stuck) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.trmq_release }}{{ . }}: {{ end }}Consumer group {{ $labels.consumer_group }} is stuck."
          runbook: docs/reference/alerts.md
      - alert: TrmqDeadLetters
        expr: sum by (namespace, trmq_release, cluster, node_id) (increase(trmq_dead_letters_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.trmq_release }}{{ . }}: {{ end }}Broker group {{ $labels.node_id }} has new dead letters."
          runbook: docs/reference/alerts.md
      - alert: TrmqEventLoopBlocked
        expr: >-
          increase(trmq_event_loop_delay_seconds_count[10m])
          - ignoring (le) increase(trmq_event_loop_delay_seconds_bucket{le="0.524288"}[10m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "The server at {{ $labels.instance }} is often blocked for over half a second."
          runbook: docs/reference/alerts.md
      - alert: TrmqLimitNearlyFull
        expr: trmq_limit_used_ratio >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The limit {{ $labels.limit }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full.
          runbook: docs/reference/alerts.md
      - alert: TrmqTransactionUndecided
        expr: trmq_undecided_transaction_age_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: A transaction at {{ $labels.instance }} has been open for {{ $value | humanizeDuration }}.
          runbook: docs/reference/alerts.md
      - alert: TrmqClockSkewed
        expr: abs(trmq_clock_skew_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from its broker group's by {{ $value | printf "%.0f" }} s.
          runbook: docs/reference/alerts.md
      - alert: TrmqCertificateExpiring
        expr: (trmq_certificate_expiry_timestamp_seconds - time()) / 86400 < 14
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.use }} certificate of {{ $labels.instance }}
            {{ if gt $value 0.0 }}expires in {{ $value | printf "%.1f" }} days{{ else }}has expired{{ end }}.
          runbook: docs/reference/alerts.md
      - alert: TrmqBackupOld
        expr: time() - max by (namespace, trmq_release, cluster) (trmq_backup_last_success_timestamp_seconds) > 26 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster {{ $labels.cluster }} has had no successful backup for over a day.
          runbook: docs/reference/alerts.md
