# Alerts for Prometheus. `gramme status` says what to do about each.
groups:
  - name: gramme
    rules:
      - alert: GrammeNodeDown
        expr: up{job="gramme"} == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: GrammeKeysWithoutQuorum
        expr: gramme_ready == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} cannot serve some keys"
      - alert: GrammeRecoveryStalled
        expr: gramme_partitions_recovering > 0 and delta(gramme_partitions_recovering[30m]) >= 0
        for: 30m
        annotations:
          summary: "{{ $labels.instance }} has lost data, and does not get it back"
      - alert: GrammeIdentityConflict
        expr: gramme_identity_conflict > 0
        annotations:
          summary: "{{ $labels.instance }} has met a second process with the identity of a node, or another history of the cluster"
      - alert: GrammeClockSkew
        expr: gramme_clock_skew_seconds > 0
        for: 5m
        annotations:
          summary: "the clock of {{ $labels.instance }} is off"
      - alert: GrammeCertificateExpiring
        expr: gramme_certificate_expiry_timestamp_seconds > 0 and gramme_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        annotations:
          summary: "a certificate of {{ $labels.instance }} ends within a month"
      - alert: GrammeDiskFull
        expr: gramme_disk_full > 0
        for: 1m
        annotations:
          summary: "the disk of {{ $labels.instance }} is too full to take values"
      - alert: GrammeDiskFillingUp
        expr: gramme_disk_free_bytes < 0.15 * gramme_disk_size_bytes or predict_linear(gramme_disk_free_bytes[1d], 14 * 86400) < 0
        for: 1h
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full soon"
      - alert: GrammeHintBacklogHigh
        expr: gramme_hints_pending_bytes > 5e8
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} keeps much for nodes that do not take it"
