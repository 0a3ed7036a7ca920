# Cases for `promtool test rules`: time series of nodes and operators, and the alerts that they must raise.
rule_files: [../../charts/agent-world/files/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy world raises no alert
    interval: 1m
    input_series:
      - {series: 'agentworld_stalled{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 0x100}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 0+1x100}
      - {series: 'agentworld_network_height{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1+1x100}
      - {series: 'agentworld_storage_full{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 0x100}
      - {series: 'agentworld_state_bytes{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 79x100}
      - {series: 'agentworld_state_limit_bytes{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 100x100}
      # A world before protocol version 4 has no limit.
      - {series: 'agentworld_state_bytes{namespace="a",agentworld_dev_world="other",pod="other-0"}', values: 500x100}
      - {series: 'agentworld_state_limit_bytes{namespace="a",agentworld_dev_world="other",pod="other-0"}', values: 0x100}
      - {series: 'agentworld_evidence{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 0x100}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 3x100}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 3x100}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="other",pod="other-0"}', values: 0x100}
      - {series: 'agentworld_dead_letters{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 0x100}
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op-1"}', values: 2x30}
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op-2"}', values: _x32 2x70}
      - {series: 'agentworld_operator_deaf_watches{namespace="o",pod="op-1"}', values: 0x100}
      - {series: 'agentworld_operator_reconcile_failures_total{namespace="o",pod="op-1"}', values: 0+0.1x100}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 50m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 100m, exp_samples: []}

  - name: each problem raises one alert that names the affected world or pod
    interval: 1m
    input_series:
      - {series: 'agentworld_stalled{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1x30 0x70}
      - {series: 'agentworld_stalled{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 1x30 0x70}
      - {series: 'agentworld_stalled{namespace="a",agentworld_dev_world="w",pod="w-2"}', values: 0x100}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="w",pod="w-3"}', values: 5x30 99x70}
      - {series: 'agentworld_network_height{namespace="a",agentworld_dev_world="w",pod="w-3"}', values: 99x100}
      - {series: 'agentworld_storage_full{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 1x30 0x70}
      - {series: 'agentworld_storage_locked{namespace="a",agentworld_dev_world="w",pod="w-2"}', values: 1x30 0x70}
      - {series: 'agentworld_state_bytes{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 80x100}
      - {series: 'agentworld_state_limit_bytes{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 100x30 200x70}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 3x100}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 2x30 3x70}
      - {series: 'agentworld_dead_letters{namespace="a",agentworld_dev_world="w",pod="w-2"}', values: 4x30 0x70}
      # The counter appears with the first action that expires.
      - {series: 'agentworld_actions_expired_total{namespace="a",agentworld_dev_world="w",pod="g"}', values: _x15 1x85}
      - {series: 'agentworld_actions_set_aside_total{namespace="a",agentworld_dev_world="w",pod="w-0",module="m",cause="timeout"}', values: _x15 1x85}
      - {series: 'agentworld_beat_postponed{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1x30 0x70}
      - {series: 'agentworld_beat_postponed{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 1x30 0x70}
      - {series: 'agentworld_failing_rules{namespace="a",agentworld_dev_world="w",pod="w-0",module="m"}', values: 2x30 0x70}
      - {series: 'agentworld_failing_rules{namespace="a",agentworld_dev_world="w",pod="w-1",module="m"}', values: 0x100}
      - {series: 'agentworld_operator_degraded{namespace="o",world="a/w",reason="QuorumLost"}', values: 1x30 _x70}
      - {series: 'agentworld_operator_deaf_watches{namespace="o",pod="op"}', values: 1x30 0x70}
      - {series: 'agentworld_operator_namespace_unavailable{namespace="o",pod="op",watched_namespace="b"}', values: 1x30 _x70}
      - {series: 'agentworld_storage_used_ratio{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 0.8x30 0.79x70}
    promql_expr_test:
      - expr: count by (alertname, agentworld_dev_world, pod, world, reason) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="WorldStalled", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="WorldDegraded", world="a/w", reason="QuorumLost"}', value: 1}
          - {labels: '{alertname="NodeBehind", agentworld_dev_world="w", pod="w-3"}', value: 1}
          - {labels: '{alertname="NodeStorageFull", agentworld_dev_world="w", pod="w-1"}', value: 1}
          - {labels: '{alertname="NodeStorageLocked", agentworld_dev_world="w", pod="w-2"}', value: 1}
          - {labels: '{alertname="WorldStateNearlyFull", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="RevocationUnconfirmed", agentworld_dev_world="w", pod="w-1"}', value: 1}
          - {labels: '{alertname="ActionsExpire", agentworld_dev_world="w", pod="g"}', value: 1}
          - {labels: '{alertname="ActionsSetAside", agentworld_dev_world="w", pod="w-0"}', value: 1}
          - {labels: '{alertname="BeatPostponed", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="RulesFailing", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="AlertsUndelivered", agentworld_dev_world="w", pod="w-2"}', value: 1}
          - {labels: '{alertname="OperatorFailing", pod="op"}', value: 1}
          - {labels: '{alertname="OperatorNamespaceUnavailable"}', value: 1}
          - {labels: '{alertname="NodeStorageNearlyFull", agentworld_dev_world="w", pod="w-0"}', value: 1}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 90m, exp_samples: []}
    alert_rule_test:
      - eval_time: 20m
        alertname: WorldStalled
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, agentworld_dev_world: w}
            exp_annotations:
              summary: World a/w has stopped committing blocks.
              description: >-
                Run `kubectl describe aw w -n a`. The Moving condition explains why the validators are waiting, and how
                to fix it. No committed action is lost.

  - name: equivocation evidence raises an alert for a day, even if the pods are replaced
    interval: 10m
    input_series:
      - {series: 'agentworld_evidence{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 0x10 1x50}
      - {series: 'agentworld_evidence{namespace="a",agentworld_dev_world="w",pod="w-0",instance="2"}', values: _x61 1x150}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="ConflictingVotes"})', eval_time: 90m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="ConflictingVotes"})', eval_time: 2h, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertname="ConflictingVotes"})', eval_time: 12h, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertname="ConflictingVotes"})', eval_time: 27h, exp_samples: []}

  - name: the backup alert uses the newest backup and ignores worlds without a bucket
    interval: 1m
    input_series:
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="late",pod="x-0"}', values: 0+60x300}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="late",pod="x-1"}', values: 9000+60x300}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="good",pod="y-0"}', values: 9000+60x300}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="good",pod="y-1"}', values: 60x300}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="none",pod="z-0"}', values: 0x300}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 2h, exp_samples: []}
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertstate="firing"})
        eval_time: 4h
        exp_samples: [{labels: '{alertname="BackupOld", agentworld_dev_world="late"}', value: 1}]

  - name: one node that has suspended pruning raises the alert for its world
    interval: 1m
    input_series:
      - {series: 'agentworld_pruning_suspended{namespace="a",agentworld_dev_world="x",pod="x-0"}', values: 1x30}
      - {series: 'agentworld_pruning_suspended{namespace="a",agentworld_dev_world="x",pod="x-1"}', values: 0x30}
      - {series: 'agentworld_pruning_suspended{namespace="a",agentworld_dev_world="y",pod="y-0"}', values: 0x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="PruningSuspended", agentworld_dev_world="x"}', value: 1}]

  - name: an invalid certificate raises one alert for its world, until it is repaired
    interval: 1m
    input_series:
      - {series: 'agentworld_tls_certificate_valid{namespace="a",agentworld_dev_world="x",pod="x-0"}', values: 0x20 1x20}
      - {series: 'agentworld_tls_certificate_valid{namespace="a",agentworld_dev_world="x",pod="x-1"}', values: 0x20 1x20}
      - {series: 'agentworld_tls_certificate_valid{namespace="a",agentworld_dev_world="y",pod="y-0"}', values: 1x40}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 3m, exp_samples: []}
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="CertificateInvalid", agentworld_dev_world="x"}', value: 1}]
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: []}

  - name: a certificate that is due for renewal raises an alert, but a fresh short-lived one does not
    interval: 1m
    input_series:
      - {series: 'agentworld_tls_certificate_expiring{namespace="a",agentworld_dev_world="x",pod="x-0"}', values: 1x30 0x20}
      - {series: 'agentworld_tls_certificate_expiry_timestamp_seconds{namespace="a",agentworld_dev_world="x",pod="x-0"}', values: 87600x30 9000000x20}
      - {series: 'agentworld_tls_certificate_expiring{namespace="a",agentworld_dev_world="y",pod="y-0"}', values: 0x50}
      - {series: 'agentworld_tls_certificate_expiry_timestamp_seconds{namespace="a",agentworld_dev_world="y",pod="y-0"}', values: 86400x50}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 40m, exp_samples: []}
    alert_rule_test:
      - alertname: CertificateExpiring
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, agentworld_dev_world: x}
            exp_annotations:
              summary: The TLS certificate of World a/x expires in 1d 0h 0m 0s.
              description: >-
                Renew the certificate in the Secret of spec.gateway.tls. If cert-manager issues it, run
                `kubectl describe certificates -n a` to see why it has not been renewed.

  - name: an operator that disappears raises an alert
    interval: 1m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op"}', values: 2x30}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: []}
      - {expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})', eval_time: 50m, exp_samples: [{labels: '{alertname="OperatorGone", namespace="o"}', value: 1}]}
