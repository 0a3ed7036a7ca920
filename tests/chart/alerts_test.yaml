# Cases for `promtool test rules`: time series of nodes and operators, and the alerts that they must raise.
# These series are composed. test_outages.py has the recorded ones.
rule_files: [../../charts/agent-world/files/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a volume that lasts less than a week alerts, also across a restart, but a short burst does not
    interval: 1m
    input_series:
      - {series: 'agentworld_storage_remaining_seconds{namespace="a",pod="w-0"}', values: 600000x30 stale _x5 600000x40 900000x20}
      - {series: 'agentworld_storage_remaining_seconds{namespace="a",pod="w-1"}', values: 900000x40 600000x40 900000x20}
    promql_expr_test:
      - expr: count by (pod) (ALERTS{alertname="NodeStorageFillingUp", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{pod="w-0"}', value: 1}]
      - {expr: 'count(ALERTS{alertname="NodeStorageFillingUp"})', eval_time: 90m, exp_samples: []}

  - name: an OOM kill or an eviction alerts for an hour, also across a change of the leader, but a drain does not
    interval: 1m
    input_series:
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/w",condition="Ready",status="True"}', values: 1x70}
      - {series: 'agentworld_operator_termination_timestamp_seconds{namespace="o",pod="op-1",world="a/w",world_pod="w-0",reason="OutOfMemory"}', values: _x5 290x10 stale}
      - {series: 'agentworld_operator_termination_timestamp_seconds{namespace="o",pod="op-2",world="a/w",world_pod="w-0",reason="OutOfMemory"}', values: _x25 290x45}
      - {series: 'agentworld_operator_termination_timestamp_seconds{namespace="o",pod="op-2",world="a/w",world_pod="w-1",reason="PodEvicted"}', values: _x25 290x45}
      - {series: 'agentworld_operator_termination_timestamp_seconds{namespace="o",pod="op-2",world="a/w",world_pod="w-2",reason="PodDisrupted"}', values: _x25 290x45}
      - {series: 'agentworld_operator_termination_timestamp_seconds{namespace="o",pod="op-1",world="a/deleted",world_pod="deleted-0",reason="OutOfMemory"}', values: _x5 290 stale}
    promql_expr_test:
      - expr: count by (alertname, namespace, pod) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples: [{labels: '{alertname="NodeOutOfMemory",namespace="a",pod="w-0"}', value: 1}]
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 64m
        exp_samples:
          - {labels: '{alertname="NodeOutOfMemory",pod="w-0"}', value: 1}
          - {labels: '{alertname="NodeEvicted",pod="w-1"}', value: 1}
      - {expr: 'count(ALERTS)', eval_time: 65m, exp_samples: []}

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

  - name: dead letters count across a restart, and no longer once they are delivered
    interval: 1m
    input_series:
      - {series: 'agentworld_dead_letters{namespace="a",pod="w-0",instance="old"}', values: 2x12 stale}
      - {series: 'agentworld_dead_letters{namespace="a",pod="w-0",instance="new"}', values: _x15 2 2 0x5}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="AlertsUndelivered",alertstate="firing"})', eval_time: 16m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'count(ALERTS{alertname="AlertsUndelivered"})', eval_time: 17m, exp_samples: []}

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
      - {series: 'agentworld_call_fuel_peak{namespace="a",agentworld_dev_world="w",pod="w-0",module="m"}', values: 51x100}
      - {series: 'agentworld_call_fuel_limit{namespace="a",agentworld_dev_world="w",pod="w-0",module="m"}', values: 100x30 102x70}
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
          - {labels: '{alertname="FuelUseHigh", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="WorldStateNearlyFull", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="RevocationUnconfirmed", agentworld_dev_world="w", pod="w-1"}', value: 1}
          - {labels: '{alertname="ActionsExpire", agentworld_dev_world="w", pod="g"}', value: 1}
          - {labels: '{alertname="ActionsSetAside", agentworld_dev_world="w", pod="w-0"}', value: 1}
          - {labels: '{alertname="BeatPostponed", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="RulesFailing", agentworld_dev_world="w"}', value: 1}
          - {labels: '{alertname="AlertsUndelivered", agentworld_dev_world="w", pod="w-2"}', value: 1}
          - {labels: '{alertname="OperatorFailing"}', value: 1}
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

  - name: one node that has found damage in the bucket raises the alert for its world
    interval: 1m
    input_series:
      - {series: 'agentworld_bucket_damaged{namespace="a",agentworld_dev_world="x",pod="x-0"}', values: 1x10}
      - {series: 'agentworld_bucket_damaged{namespace="a",agentworld_dev_world="x",pod="x-1"}', values: 0x10}
      - {series: 'agentworld_bucket_damaged{namespace="a",agentworld_dev_world="y",pod="y-0"}', values: 0x10}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="BackupDamaged", agentworld_dev_world="x"}', value: 1}]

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

  - name: a stall does not resolve when its last witness fails, and an empty gateway takes its place
    interval: 1m
    input_series:
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1 0x19 1x10}
      - {series: 'agentworld_stalled{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-a"}', values: 0 1x3 stale}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-a"}', values: 0 -1x3 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-a"}', values: 1x4 0x1 stale}
      - {series: 'agentworld_stalled{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-b"}', values: _x7 0x24}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-b"}', values: _x7 -1x13 0x10}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-b"}', values: _x7 1x24}
    promql_expr_test:
      - expr: sum by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WorldStalled"}', value: 19}
          - {labels: '{alertname="WorldUnavailable"}', value: 18}
          - {labels: '{alertname="NodeUnreachable"}', value: 10}

  - name: the operator's alerts last through a gap, a new pod and a new reason
    interval: 1m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op-1"}', values: 2x20 stale}
      - {series: 'agentworld_operator_leader{namespace="o",pod="op-1"}', values: 1x20 stale}
      - {series: 'agentworld_operator_degraded{namespace="o",pod="op-1",world="a/w",reason="NodeCrashing"}', values: 1x9 stale}
      - {series: 'agentworld_operator_degraded{namespace="o",pod="op-1",world="a/w",reason="NodesNotReady"}', values: _x10 1x10 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-1",world="a/w",condition="Degraded",status="True",reason="NodesNotReady"}', values: _x10 1x10 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-1",world="a/n",condition="FaultTolerant",status="True",reason="SharedNode"}', values: 1x20 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-1",world="a/z",condition="FaultTolerant",status="True",reason="SharedZone"}', values: 1x20 stale}
      - {series: 'agentworld_operator_deaf_watches{namespace="o",pod="op-1"}', values: 1x20 stale}
      - {series: 'agentworld_operator_namespace_unavailable{namespace="o",pod="op-1",watched_namespace="b"}', values: 1x20 stale}
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op-2"}', values: 0x23 2x20}
      - {series: 'agentworld_operator_leader{namespace="o",pod="op-2"}', values: 0x22 1x20}
      - {series: 'agentworld_operator_degraded{namespace="o",pod="op-2",world="a/w",reason="NodesNotReady"}', values: _x24 1x6 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-2",world="a/w",condition="Degraded",status="True",reason="NodesNotReady"}', values: _x23 1x7 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-2",world="a/n",condition="FaultTolerant",status="Unknown",reason="SharedNode"}', values: _x23 1 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-2",world="a/n",condition="FaultTolerant",status="True",reason="SharedNode"}', values: _x24 1x6 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-2",world="a/z",condition="FaultTolerant",status="True",reason="SharedZone"}', values: _x23 1x7 stale}
      - {series: 'agentworld_operator_deaf_watches{namespace="o",pod="op-2"}', values: 0x23 1x6 0x10}
      - {series: 'agentworld_operator_namespace_unavailable{namespace="o",pod="op-2",watched_namespace="b"}', values: _x24 1x6 stale}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m30s])
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WorldDegraded",alertstate="firing",severity="warning",namespace="o",world="a/w",reason="NodesNotReady"}', value: 16}
          - {labels: '{alertname="WorldSharesNode",alertstate="firing",severity="warning",namespace="a",agentworld_dev_world="n"}', value: 16}
          - {labels: '{alertname="WorldSharesZone",alertstate="firing",severity="info",namespace="a",agentworld_dev_world="z"}', value: 16}
          - {labels: '{alertname="OperatorFailing",alertstate="firing",severity="warning",namespace="o"}', value: 16}
          - {labels: '{alertname="OperatorNamespaceUnavailable",alertstate="firing",severity="warning",namespace="o",watched_namespace="b"}', value: 16}
      - {expr: 'ALERTS{alertname="WorldDegraded"}', eval_time: 14m, exp_samples: []}
      - {expr: ALERTS, eval_time: 40m, exp_samples: []}

  - name: a standby is no operator, and recovered nodes overrule the last report of a lost leader
    interval: 1m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op-1"}', values: 1x5 stale}
      - {series: 'agentworld_operator_leader{namespace="o",pod="op-1"}', values: 1x5 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-1",world="a/w",condition="Ready",status="False",reason="QuorumLost"}', values: 1x5 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",pod="op-1",world="a/podless",condition="Ready",status="False",reason="Starting"}', values: 1x5 stale}
      - {series: 'agentworld_operator_worlds{namespace="o",pod="op-2"}', values: 0x30}
      - {series: 'agentworld_operator_leader{namespace="o",pod="op-2"}', values: 0x30}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-a"}', values: 1x30}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="w",pod="w-gateway-a-a"}', values: -1x7 0x22}
    promql_expr_test:
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="OperatorGone"}', value: 1}
          - {labels: '{alertname="WorldUnavailable",agentworld_dev_world="podless"}', value: 1}

  - name: Worlds that run or need not run are not unavailable, but an invalid World without power is
    interval: 1m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o"}', values: 5x30}
      - {series: 'agentworld_operator_leader{namespace="o"}', values: 1x30}
      # A NetworkPolicy blocks Prometheus.
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/blocked",condition="Ready",status="True",reason="AsExpected"}', values: 1x30}
      - {series: 'up{namespace="a",agentworld_dev_world="blocked",pod="blocked-0"}', values: 0x30}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/party",condition="Ready",status="False",reason="Starting"}', values: 1x30}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/party",condition="Initialized",status="False",reason="WaitingForGenesis"}', values: 1x30}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/invalid",condition="Ready",status="False",reason="InvalidSpec"}', values: 1x30}
      - {series: 'up{namespace="a",agentworld_dev_world="invalid",pod="invalid-0"}', values: 1x30}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/dark",condition="Ready",status="False",reason="InvalidSpec"}', values: 1x30}
      - {series: 'up{namespace="a",agentworld_dev_world="dark",pod="dark-0"}', values: 1x10 stale}
      # The operator loses its access to the namespace of a failed World, which must not look deleted.
      - {series: 'agentworld_operator_world_condition{namespace="o",world="b/lost",condition="Ready",status="False",reason="QuorumLost"}', values: 1x10 stale}
      - {series: 'agentworld_operator_namespace_unavailable{namespace="o",watched_namespace="b"}', values: _x11 1x19}
      - {series: 'up{namespace="b",agentworld_dev_world="lost",pod="lost-0"}', values: 0x30}
    promql_expr_test:
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertstate="firing",agentworld_dev_world!=""})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="NodeUnreachable",agentworld_dev_world="blocked"}', value: 1}
          - {labels: '{alertname="WorldUnavailable",agentworld_dev_world="dark"}', value: 1}
          - {labels: '{alertname="WorldUnavailable",agentworld_dev_world="lost"}', value: 1}
          - {labels: '{alertname="NodeUnreachable",agentworld_dev_world="lost"}', value: 1}

  - name: a critical alert does not resolve because the node that raised it has failed
    interval: 1m
    input_series:
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 1x10 0x9 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-0",instance="2"}', values: _x21 1x10}
      - {series: 'agentworld_storage_full{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 1x10 stale}
      - {series: 'agentworld_storage_locked{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 1x10 stale}
      - {series: 'agentworld_beat_postponed{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 1x10 stale}
      - {series: 'agentworld_tls_certificate_valid{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 0x10 stale}
      - {series: 'agentworld_own_votes_heard_total{namespace="a",agentworld_dev_world="w",pod="w-0",instance="1"}', values: 1x10 stale}
      # The only node that knows of a revocation fails.
      - {series: 'up{namespace="a",agentworld_dev_world="r",pod="r-0"}', values: 1x10 0x20}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="r",pod="r-0"}', values: 3x10 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="r",pod="r-1"}', values: 1x30}
      - {series: 'agentworld_revoked_keys{namespace="a",agentworld_dev_world="r",pod="r-1"}', values: 2x20 3x10}
    promql_expr_test:
      - expr: max by (alertname) (count_over_time(ALERTS{alertstate="firing",severity="critical"}[14m30s]))
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="NodeStorageFull"}', value: 15}
          - {labels: '{alertname="NodeStorageLocked"}', value: 15}
          - {labels: '{alertname="BeatPostponed"}', value: 15}
          - {labels: '{alertname="CertificateInvalid"}', value: 15}
          - {labels: '{alertname="ConflictingVotes"}', value: 15}
          - {labels: '{alertname="RevocationUnconfirmed"}', value: 15}
          - {labels: '{alertname="WorldUnavailable"}', value: 8}
      - {expr: 'ALERTS{severity="critical"}', eval_time: 25m, exp_samples: []}

  - name: a node that is cut off is behind, although it knows of no newer block
    interval: 1m
    input_series:
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 30+60x20}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 0+60x20}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="w",pod="w-2"}', values: 5x20}
      - {series: 'agentworld_network_height{namespace="a",agentworld_dev_world="w",pod="w-2"}', values: 5x20}
    promql_expr_test:
      - {expr: 'count by (alertname, pod) (ALERTS)', eval_time: 20m, exp_samples: [{labels: '{alertname="NodeBehind",pod="w-2"}', value: 1}]}

  - name: without an operator, a gateway that runs but is cut off or far behind does not count as serving
    interval: 1m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o"}', values: 3x5 stale}
      - {series: 'agentworld_operator_leader{namespace="o"}', values: 1x5 stale}
      # The operator reports this outage before it fails itself.
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/behind",condition="Ready",status="False",reason="Starting"}', values: 1x5 stale}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="behind",pod="behind-0"}', values: 0x30}
      - {series: 'up{namespace="a",agentworld_dev_world="behind",pod="behind-gateway-a-a"}', values: 1x30}
      - {series: 'agentworld_network_height{namespace="a",agentworld_dev_world="behind",pod="behind-gateway-a-a"}', values: 900x30}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="behind",pod="behind-gateway-a-a"}', values: 0x25 900x4}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/cut",condition="Ready",status="True",reason="AsExpected"}', values: 1x5 stale}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="cut",pod="cut-0"}', values: 0x30}
      - {series: 'up{namespace="a",agentworld_dev_world="cut",pod="cut-gateway-a-a"}', values: 1x30}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="cut",pod="cut-gateway-a-a"}', values: 0x5 -1x19 0x4}
      - {series: 'up{namespace="a",agentworld_dev_world="half",pod="half-gateway-a-a"}', values: 1x30}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="half",pod="half-gateway-a-a"}', values: -1x30}
      - {series: 'up{namespace="a",agentworld_dev_world="half",pod="half-gateway-a-b"}', values: 1x30}
      - {series: 'agentworld_spare_votes{namespace="a",agentworld_dev_world="half",pod="half-gateway-a-b"}', values: 0x30}
    promql_expr_test:
      - expr: sum by (agentworld_dev_world) (count_over_time(ALERTS{alertname="WorldUnavailable",alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples:
          - {labels: '{agentworld_dev_world="behind"}', value: 24}
          - {labels: '{agentworld_dev_world="cut"}', value: 18}

  - name: lost gateways are noticed in a World whose name is very long or contains the word gateway
    interval: 1m
    input_series:
      - {series: 'up{namespace="a",agentworld_dev_world="my-gateway-test",pod="my-gateway-test-0"}', values: 1x10}
      - {series: 'up{namespace="a",agentworld_dev_world="my-gateway-test",pod="my-gateway-test-gateway-a-a"}', values: 1x4 0x5}
      - {series: 'up{namespace="a",agentworld_dev_world="my-gateway",pod="my-gateway-observer-a-a"}', values: 1x10}
      - {series: 'up{namespace="a",agentworld_dev_world="my-gateway",pod="my-gateway-gateway-a-a"}', values: 1x4 0x5}
      - {series: 'up{namespace="a",agentworld_dev_world="wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww",pod="wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww-0"}', values: 1x10}
      - {series: 'up{namespace="a",agentworld_dev_world="wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww",pod="wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww-gatewx7k2p"}', values: 1x4 0x5}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 4m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="WorldUnavailable",alertstate="firing"})', eval_time: 10m, exp_samples: [{value: 3}]}

  - name: an operator that has never answered this Prometheus raises an alert
    interval: 1m
    input_series:
      - {series: 'up{namespace="o",job="agent-world-metrics",pod="op-1"}', values: 0x20}
      - {series: 'up{namespace="o",job="agent-world-metrics",pod="op-2"}', values: 0x15 1x4}
      - {series: 'agentworld_operator_worlds{namespace="o",job="agent-world-metrics",pod="op-2"}', values: _x16 0x4}
      - {series: 'agentworld_operator_leader{namespace="o",job="agent-world-metrics",pod="op-2"}', values: _x16 1x4}
      - {series: 'up{namespace="x",job="kube-state-metrics"}', values: 0x20}
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="OperatorGone",namespace="o"}', value: 1}]
      - {expr: ALERTS, eval_time: 16m, exp_samples: []}
