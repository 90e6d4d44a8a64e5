# Prometheus alerts for the scrape job `gramme`. When one fires, run `gramme status` and see docs/troubleshooting.md.
groups:
  - name: gramme
    rules:
      - alert: GrammeNodeDown
        expr: up{job="gramme"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
      - alert: GrammeKeysWithoutQuorum
        expr: gramme_ready == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot serve some keys"
      - alert: GrammeRecoveryStalled
        expr: gramme_partitions_recovering > 0 and delta(gramme_partitions_recovering[30m]) >= 0
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: "Replica recovery on {{ $labels.instance }} is not making progress"
      - alert: GrammeIdentityConflict
        expr: gramme_identity_conflict > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} detected a duplicate node identity or a split brain"
      - alert: GrammeClockSkew
        expr: gramme_clock_skew_seconds > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is skewed"
      - alert: GrammeCertificateExpiring
        expr: gramme_certificate_expiry_timestamp_seconds > 0 and gramme_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days"
      - alert: GrammeDiskFull
        expr: gramme_disk_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is out of disk space and rejects new values"
      - alert: GrammeDiskFillingUp
        expr: gramme_disk_free_bytes < 0.15 * gramme_disk_size_bytes or predict_linear(gramme_disk_free_bytes[1d], 14 * 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is over 85% full, or will be full within 14 days"
      - alert: GrammeHintBacklogHigh
        expr: gramme_hints_pending_bytes > 5e8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} stores more than 500 MB of undelivered hints"
      - alert: GrammeGcFallingBehind
        expr: gramme_gc_lag_seconds > 300 and gramme_members_down == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} removes deleted and expired keys too slowly"
