# Tests for `promtool test rules`, which `cargo xtask validate` runs. Each test lists all alerts that fire.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: healthy cluster raises no alert
    interval: 1m
    input_series:
      - { series: 'up{job="gramme",instance="n1"}', values: 1x480 }
      - { series: 'up{job="other",instance="web"}', values: 0x480 }
      - { series: 'gramme_ready{job="gramme",instance="n1"}', values: 1x480 }
      - { series: 'gramme_health_check{code="disk-full",severity="error"}', values: 0x480 }
      - { series: 'gramme_health_check{code="split-brain",severity="error"}', values: 0x480 }
      - { series: 'gramme_health_check{code="disk-filling-up",severity="warning"}', values: 0x480 }
      - { series: 'gramme_health_check{code="hints-pending",severity="info"}', values: 1x480 }
      - { series: gramme_partitions_recovering, values: 1000-1x480 }
      - { series: gramme_disk_free_bytes, values: 1000000-1x480 }
      - { series: gramme_hints_pending_bytes, values: 1000x480 }
      - { series: 'gramme_request_duration_seconds_count{operation="put",result="ok"}', values: 0+1000x480 }
      - { series: 'gramme_request_duration_seconds_count{operation="put",result="error"}', values: 0+10x480 }
      - { series: 'gramme_request_duration_seconds_count{operation="put",result="rejected"}', values: 0+9000x480 }
      - { series: 'gramme_request_duration_seconds_count{operation="put",result="retried"}', values: 0+9000x480 }
    promql_expr_test:
      - { expr: "count_over_time(ALERTS[8h])", eval_time: 8h, exp_samples: [] }

  - name: all nodes are down
    interval: 1m
    input_series:
      - { series: 'up{job="gramme",instance="n1"}', values: 1 0x10 }
      - { series: 'up{job="gramme",instance="n2"}', values: 1 0x10 }
      - { series: 'gramme_ready{job="gramme",instance="n1"}', values: 1 stale }
      - { series: 'gramme_ready{job="gramme",instance="n2"}', values: 1 stale }
    promql_expr_test:
      - expr: &firing count by (alertname, severity, code, cluster) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: &noNodeReady [{ labels: '{alertname="GrammeNoNodeReady",severity="critical"}', value: 1 }]

  - name: no target exists
    interval: 1m
    promql_expr_test:
      - { expr: *firing, eval_time: 2m, exp_samples: *noNodeReady }

  - name: ready cluster does not hide another
    interval: 1m
    input_series:
      - { series: 'up{job="gramme",cluster="a",instance="a1"}', values: 1x10 }
      - { series: 'up{job="gramme",cluster="b",instance="b1"}', values: 1x10 }
      - { series: 'gramme_ready{job="gramme",cluster="a",instance="a1"}', values: 1x10 }
      - { series: 'gramme_ready{job="gramme",cluster="b",instance="b1"}', values: 0x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: [{ labels: '{alertname="GrammeNoNodeReady",severity="critical",cluster="b"}', value: 1 }]

  - name: one node is down, and the cluster converges slowly
    interval: 1m
    input_series:
      - &up { series: 'up{job="gramme",instance="n1"}', values: 1x480 }
      - &ready { series: 'gramme_ready{job="gramme",instance="n1"}', values: 1x480 }
      - { series: 'up{job="gramme",instance="n2"}', values: 0x20 1x460 }
      - { series: 'gramme_health_check{code="node-down",severity="error"}', values: 1x20 0x460 }
      - { series: 'gramme_health_check{code="not-safe-to-stop",severity="error"}', values: 0x20 1x460 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="GrammeScrapeFailing",severity="warning"}', value: 1 }
          - { labels: '{alertname="GrammeToleratedError",severity="warning",code="node-down"}', value: 1 }
      - { expr: *firing, eval_time: 6h, exp_samples: [] }
      - expr: *firing
        eval_time: 7h
        exp_samples: [{ labels: '{alertname="GrammeNotConverging",severity="warning",code="not-safe-to-stop"}', value: 1 }]

  - name: a node is degraded
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_degraded{instance="n1"}', values: 1x30 }
      - { series: 'gramme_health_check{code="node-degraded",severity="warning"}', values: 1x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="GrammeNodeDegraded",severity="warning"}', value: 1 }]

  - name: a degraded node relapses
    interval: 15s
    input_series:
      - { series: 'gramme_degraded{instance="n1"}', values: 1x10 0 0 1x9 0 0 1x9 0 0 1x9 }
    promql_expr_test:
      - expr: count(ALERTS{alertname="GrammeNodeDegraded",alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: "{}", value: 1 }]

  - name: half of the writes fail
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_request_duration_seconds_count{interface="http",operation="get",result="ok"}', values: 0+90000x20 }
      - { series: 'gramme_request_duration_seconds_count{interface="redis",operation="put",result="ok"}', values: 0+500x20 }
      - { series: 'gramme_request_duration_seconds_count{interface="redis",operation="put",result="error"}', values: 0+500x20 }
    alert_rule_test:
      - alertname: GrammeRequestsFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical, operation: put }
            exp_annotations: { summary: 50% of the put requests are failing }

  - name: short burst of failures raises no alert
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_request_duration_seconds_count{operation="put",result="error"}', values: 0x5 500x15 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])', eval_time: 20m, exp_samples: [] }

  - name: few failures of rare operation raise no alert
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_request_duration_seconds_count{operation="get",result="ok"}', values: 0+60000x20 }
      - { series: 'gramme_request_duration_seconds_count{operation="delete",result="error"}', values: 0+1x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }

  - name: range queries and listings fail
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_request_duration_seconds_count{operation="range",result="error"}', values: 0+10x20 }
      - { series: 'gramme_request_duration_seconds_count{operation="list",result="error"}', values: 0+10x20 }
      - { series: 'gramme_request_duration_seconds_count{operation="other",result="error"}', values: 0+10x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples: [{ labels: '{alertname="GrammeRequestsFailing",severity="critical"}', value: 2 }]

  - name: node refuses clients
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_client_rejections_total{instance="n1",reason="max_connections"}', values: 0+100x20 }
      - { series: 'gramme_client_rejections_total{instance="n1",reason="memory"}', values: 0+100x20 }
      - { series: 'gramme_client_rejections_total{instance="n1",reason="listings"}', values: 0+100x20 }
      - { series: 'gramme_client_rejections_total{instance="n1",reason="too_large"}', values: 0+100x20 }
      - { series: 'gramme_client_rejections_total{instance="n1",reason="evicted"}', values: 0+100x20 }
      - { series: 'gramme_client_rejections_total{instance="rare",reason="memory"}', values: 0+1x20 }
      - { series: 'gramme_client_rejections_total{instance="burst",reason="memory"}', values: 0 5000x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="GrammeClientsRefused",severity="critical"}', value: 3 }]

  - name: nodes fail intermittently
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_health_check{code="node-unresponsive",severity="error",instance="n1"}', values: 0x7 1 0x7 1 0x7 1 0x9 }
      - { series: 'up{job="gramme",instance="n2"}', values: 1x7 0 1x7 0 1x7 0 1x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 25m, exp_samples: [] }
      - expr: *firing
        eval_time: 27m
        exp_samples: [{ labels: '{alertname="GrammeNodeFlapping",severity="warning"}', value: 2 }]

  - name: checks of any code raise alerts
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_health_check{code="quorum-unavailable",severity="error"}', values: 1x20 }
      - { series: 'gramme_health_check{code="later-error",severity="error"}', values: 1x20 }
      - { series: 'gramme_health_check{code="later-warning",severity="warning"}', values: 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="GrammeUnhealthy",severity="critical",code="quorum-unavailable"}', value: 1 }
          - { labels: '{alertname="GrammeUnhealthy",severity="critical",code="later-error"}', value: 1 }
          - { labels: '{alertname="GrammeHealthWarning",severity="warning",code="later-warning"}', value: 1 }

  - name: identity conflict in one scrape raises alert
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_health_check{code="identity-conflict",severity="error"}', values: 0 1 0x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="GrammeIdentityConflict",severity="critical",code="identity-conflict"}', value: 1 }]

  - name: backups have stopped
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: 'gramme_health_check{code="backup-overdue",severity="warning",instance="n1"}', values: 1x20 }
      - { series: 'gramme_health_check{code="backup-overdue",severity="warning",instance="n2"}', values: 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="GrammeBackupOverdue",severity="warning",code="backup-overdue"}', value: 1 }]

  - name: trends raise alerts
    interval: 1m
    input_series:
      - *up
      - *ready
      - { series: gramme_partitions_recovering, values: 7x120 }
      - { series: gramme_disk_free_bytes, values: 10000-1x120 }
      - { series: gramme_hints_pending_bytes, values: 600000000x120 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - { labels: '{alertname="GrammeRecoveryStalled",severity="critical"}', value: 1 }
          - { labels: '{alertname="GrammeDiskFullSoon",severity="warning"}', value: 1 }
          - { labels: '{alertname="GrammeHintBacklogHigh",severity="warning"}', value: 1 }
