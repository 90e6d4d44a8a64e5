# Prometheus alerts for the scrape job `gramme`. When one fires, run `gramme status` and see docs/troubleshooting.md.
# If the job scrapes several clusters, give their targets the label `cluster`.
groups:
  # Outages that the nodes may be unable to report.
  - name: gramme-availability
    rules:
      - alert: GrammeNoNodeReady
        expr: |
          (group by (cluster) (up{job="gramme"}) unless on (cluster) gramme_ready == 1)
          or on () absent(up{job="gramme"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No Gramme node can serve all keys, or none can be scraped
      # Each operation has its own ratio, so that many reads cannot hide failing writes. The minimum rate keeps a few
      # failures of a rare operation from paging.
      - alert: GrammeRequestsFailing
        expr: |
          sum by (cluster, operation) (rate(gramme_request_duration_seconds_count{operation!="other",result="error"}[3m]))
          / sum by (cluster, operation) (rate(gramme_request_duration_seconds_count{result!="retried"}[3m]))
          > 0.05
          and sum by (cluster, operation) (rate(gramme_request_duration_seconds_count{result="error"}[3m])) > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.operation }} requests are failing"
      # These clients are refused before their requests are counted. The other reasons are the client's fault, or harmless.
      - alert: GrammeClientsRefused
        expr: rate(gramme_client_rejections_total{reason=~"max_connections|memory|listings"}[3m]) > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses clients because of its limit for {{ $labels.reason }}"
      - alert: GrammeScrapeFailing
        expr: up{job="gramme"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"

  # The checks of `gramme status`. The nodes decide what is wrong, and these rules only decide how urgent it is.
  - name: gramme-health
    rules:
      # An error is critical unless one of the next three rules covers it.
      - alert: GrammeUnhealthy
        expr: |
          gramme_health_check{
            severity="error",
            code!~"identity-conflict|split-brain",
            code!~"node-down|partitions-recovering|repair-pending|clock-skew|no-redundancy|rescue-mode",
            code!="not-safe-to-stop"
          } == 1
        for: 2m
        labels:
          severity: critical
        annotations: &check
          summary: "`gramme status` on {{ $labels.instance }} reports {{ $labels.code }}"
      # A node reports a conflict only briefly after each contact with the other side.
      - alert: GrammeIdentityConflict
        expr: max_over_time(gramme_health_check{code=~"identity-conflict|split-brain"}[10m]) == 1
        labels:
          severity: critical
        annotations: *check
      # The cluster serves requests despite these errors.
      - alert: GrammeToleratedError
        expr: gramme_health_check{code=~"node-down|partitions-recovering|repair-pending|clock-skew|no-redundancy|rescue-mode"} == 1
        for: 10m
        labels:
          severity: warning
        annotations: *check
      # This error is normal after a restart and while partitions move.
      - alert: GrammeNotConverging
        expr: gramme_health_check{code="not-safe-to-stop"} == 1
        for: 6h
        labels:
          severity: warning
        annotations: *check
      - alert: GrammeBackupOverdue
        expr: max by (cluster, code) (gramme_health_check{code="backup-overdue"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The last complete backup is too old
      # Every node reports the check `node-degraded`, but only the slow one sets this gauge. The range covers brief recoveries.
      - alert: GrammeNodeDegraded
        expr: max_over_time(gramme_degraded[1m]) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is much slower than its peers; `gramme status` shows why"
      - alert: GrammeHealthWarning
        expr: gramme_health_check{severity="warning",code!~"backup-overdue|node-degraded"} == 1
        for: 15m
        labels:
          severity: warning
        annotations: *check

  # Developments that a single status cannot show.
  - name: gramme-trends
    rules:
      # Three interruptions, each of which may be too short for the other alerts.
      - alert: GrammeNodeFlapping
        expr: |
          max by (cluster, instance) (
            changes(gramme_health_check{code="node-unresponsive"}[30m]) >= 5 or changes(up{job="gramme"}[30m]) >= 5
          )
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} repeatedly fails to respond, or reports a member that does"
      - alert: GrammeRecoveryStalled
        expr: gramme_partitions_recovering > 0 and delta(gramme_partitions_recovering[30m]) >= 0
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: "Replica recovery on {{ $labels.instance }} is not making progress"
      - alert: GrammeDiskFullSoon
        expr: predict_linear(gramme_disk_free_bytes[1d], 14 * 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within 14 days"
      - alert: GrammeHintBacklogHigh
        expr: gramme_hints_pending_bytes > 5e8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} stores more than 500 MB of undelivered hints"
