# Composed cases for `promtool test rules` that span hours or days, and are therefore evaluated less often.
rule_files: [../../charts/agent-world/files/alerts.yaml]
evaluation_interval: 4m

tests:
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

  - name: a missed recovery point is reported despite a node that is behind, but not if another node has uploaded
    interval: 1m
    input_series:
      - {series: 'agentworld_bucket_lag_seconds{namespace="a",agentworld_dev_world="late",pod="late-0"}', values: 10+60x12}
      - {series: 'agentworld_bucket_recovery_point_seconds{namespace="a",agentworld_dev_world="late",pod="late-0"}', values: 30x12}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="late",pod="late-0"}', values: 9+60x12}
      - {series: 'agentworld_bucket_height{namespace="a",agentworld_dev_world="late",pod="late-0"}', values: 7x12}
      - {series: 'agentworld_bucket_lag_seconds{namespace="a",agentworld_dev_world="late",pod="late-1"}', values: 0x12}
      - {series: 'agentworld_bucket_recovery_point_seconds{namespace="a",agentworld_dev_world="late",pod="late-1"}', values: 30x12}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="late",pod="late-1"}', values: 5x12}
      - {series: 'agentworld_bucket_lag_seconds{namespace="a",agentworld_dev_world="idle",pod="idle-0"}', values: 10+60x12}
      - {series: 'agentworld_bucket_recovery_point_seconds{namespace="a",agentworld_dev_world="idle",pod="idle-0"}', values: 30x12}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="idle",pod="idle-0"}', values: 9x12}
      - {series: 'agentworld_bucket_height{namespace="a",agentworld_dev_world="idle",pod="idle-0"}', values: 7x12}
      - {series: 'agentworld_bucket_lag_seconds{namespace="a",agentworld_dev_world="idle",pod="idle-1"}', values: 0x12}
      - {series: 'agentworld_bucket_recovery_point_seconds{namespace="a",agentworld_dev_world="idle",pod="idle-1"}', values: 30x12}
      - {series: 'agentworld_bucket_height{namespace="a",agentworld_dev_world="idle",pod="idle-1"}', values: 9x12}
    promql_expr_test:
      - expr: count by (alertname, agentworld_dev_world) (ALERTS{alertname=~"Backup.*",alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="BackupLate", agentworld_dev_world="late"}', value: 1}]

  - name: the longest recovery point raises no alert
    interval: 1m
    input_series:
      - {series: 'agentworld_bucket_lag_seconds{namespace="a",agentworld_dev_world="slow",pod="slow-0"}', values: 60+60x59 60+60x59 60+60x59 60+60x59}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="slow",pod="slow-0"}', values: 60+60x59 60+60x59 60+60x59 60+60x59}
      - {series: 'agentworld_bucket_recovery_point_seconds{namespace="a",agentworld_dev_world="slow",pod="slow-0"}', values: 3600x239}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="slow",pod="slow-0"}', values: 2+1x239}
      - {series: 'agentworld_bucket_height{namespace="a",agentworld_dev_world="slow",pod="slow-0"}', values: 1x59 61x59 121x59 181x59}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[4h])', eval_time: 239m, exp_samples: []}

  - name: an outage of the World and the operator is still reported after a day
    interval: 4m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o"}', values: 1 stale}
      - {series: 'agentworld_operator_leader{namespace="o"}', values: 1 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/w",condition="Ready",status="True",reason="AsExpected"}', values: 1 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1 0x380}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",alertname!="NodeUnreachable"})
        eval_time: 25h
        exp_samples: [{labels: '{alertname="WorldUnavailable"}', value: 1}, {labels: '{alertname="OperatorGone"}', value: 1}]

  - name: a backup grows old although its node restarts or fails, but not after the bucket is removed or repaired
    interval: 1m
    input_series:
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="restarts",pod="r-0"}', values: 1+60x99 1+60x99 1+60x19 1x20}
      - {series: 'agentworld_bucket_height{namespace="a",agentworld_dev_world="restarts",pod="r-0"}', values: 7x99 0x119 7x20}
      - {series: 'agentworld_head_height{namespace="a",agentworld_dev_world="restarts",pod="r-0"}', values: 7x240}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="fails",pod="f-0"}', values: 1x5 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="fails",pod="f-0"}', values: 1x5 0x235}
      - {series: 'up{namespace="a",agentworld_dev_world="fails",pod="f-1"}', values: 1x240}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="removed",pod="n-0"}', values: 1x5 0x235}
    promql_expr_test:
      - expr: count by (agentworld_dev_world) (ALERTS{alertname="BackupOld",alertstate="firing"})
        eval_time: 210m
        exp_samples: [{labels: '{agentworld_dev_world="restarts"}', value: 1}, {labels: '{agentworld_dev_world="fails"}', value: 1}]
      - expr: count by (agentworld_dev_world) (ALERTS{alertname="BackupOld"})
        eval_time: 230m
        exp_samples: [{labels: '{agentworld_dev_world="fails"}', value: 1}]

  - name: a backup grows old after its only node was evicted while the operator is down
    interval: 4m
    input_series:
      - {series: 'agentworld_operator_worlds{namespace="o"}', values: 1 stale}
      - {series: 'agentworld_operator_leader{namespace="o"}', values: 1 stale}
      - {series: 'agentworld_operator_world_condition{namespace="o",world="a/w",condition="Ready",status="True",reason="AsExpected"}', values: 1 stale}
      - {series: 'agentworld_bucket_age_seconds{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1 1 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-0"}', values: 1 1 stale}
      - {series: 'up{namespace="a",agentworld_dev_world="w",pod="w-1"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 200m
        exp_samples: [{labels: '{alertname="BackupOld"}', value: 1}, {labels: '{alertname="OperatorGone"}', value: 1}]
