# Prometheus alerting rules. The chart wraps them in a PrometheusRule, and Prometheus can also load this file directly.
# The chart's PodMonitor copies the label agentworld_dev_world from the pods to their metrics.
groups:
  - name: agent-world
    rules:
      - alert: WorldStalled
        expr: avg by (namespace, agentworld_dev_world) (agentworld_stalled) > 0.5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} has stopped committing blocks.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Moving
            condition explains why the validators are waiting, and how to fix it. No committed action is lost.

      - alert: WorldDegraded
        expr: agentworld_operator_degraded > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: World {{ $labels.world }} is degraded ({{ $labels.reason }}).
          description: >-
            Run `kubectl describe aw` for this World. The Degraded condition gives the cause and the remedy. If the
            manifests are invalid, see the Ready condition.

      - alert: NodeBehind
        expr: agentworld_network_height - agentworld_head_height > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} is {{ $value }} blocks behind its peers.
          description: >-
            The node fetches missing blocks automatically. If the lag does not decrease, run `kubectl exec -n
            {{ $labels.namespace }} {{ $labels.pod }} -- agentworld network doctor` and check the log of the pod.

      - alert: NodeStorageNearlyFull
        expr: agentworld_storage_used_ratio >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The volume of node {{ $labels.namespace }}/{{ $labels.pod }} is {{ $value | humanizePercentage }} full.
          description: >-
            The node stops when its volume is full. Increase storage.size or storage.maxSize in the World or Validator.
            If the volume does not expand, `kubectl describe pvc -n {{ $labels.namespace }}` shows why.

      - alert: NodeStorageFull
        expr: agentworld_storage_full == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} has stopped working because its data directory is full.
          description: >-
            Increase storage.size in the World or Validator, or free up space on the volume. No data is lost. Set
            storage.maxSize to expand the volume automatically before it fills up.

      - alert: NodeStorageLocked
        expr: agentworld_storage_locked == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} has stopped working because another process has locked one of
            its databases.
          description: >-
            The node's log names the locked file. Stop the program that is writing to it, and the node resumes. No data
            is lost.

      - alert: WorldStateNearlyFull
        expr: >-
          max by (namespace, agentworld_dev_world) (agentworld_state_bytes / (agentworld_state_limit_bytes > 0)) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The state of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} is at
            {{ $value | humanizePercentage }} of its size limit.
          description: >-
            Actions that would exceed the limit are refused. Give the nodes more memory and increase the limit with
            `agentworld proposal state-limit`, or delete data that is no longer needed.

      - alert: ConflictingVotes
        # Nodes keep proofs permanently, so alert only on proofs that appeared in the last day.
        expr: >-
          max by (namespace, agentworld_dev_world) (agentworld_evidence) > (
            max by (namespace, agentworld_dev_world) (agentworld_evidence offset 1d)
            or max by (namespace, agentworld_dev_world) (agentworld_evidence) * 0
          )
          or max by (namespace, agentworld_dev_world) (agentworld_own_votes_heard_total) > 0
        labels: {severity: critical}
        annotations:
          summary: >-
            A validator of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} has signed conflicting
            votes, or another node is using its key.
          description: >-
            Run `agentworld evidence list` in the pod of a validator to identify the offender. Revoke its key
            (spec.revoked of its MembershipKey), and find out who else has the key. If another party runs the validator,
            notify that party, or propose its removal with `agentworld governance prepare remove`.

      - alert: RevocationUnconfirmed
        expr: >-
          agentworld_revoked_keys < on (namespace, agentworld_dev_world) group_left
          max by (namespace, agentworld_dev_world) (agentworld_revoked_keys)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} has not received all key revocations, so it still accepts a
            revoked key.
          description: >-
            The node requests missing revocations from its peers automatically. If it cannot reach them, check its
            network with `kubectl exec -n {{ $labels.namespace }} {{ $labels.pod }} -- agentworld network doctor`, or
            stop the node.

      - alert: ActionsExpire
        # increase() is 0 for a counter that has just appeared, so the second clause covers that case.
        expr: >-
          increase(agentworld_actions_expired_total[10m]) > 0
          or (agentworld_actions_expired_total unless agentworld_actions_expired_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} has dropped actions that expired before they were included in
            a block.
          description: >-
            Agents must submit these actions again. If the world is still committing blocks, it is overloaded. Submit
            fewer actions, or increase the limits of its mempool and blocks.

      - alert: ActionsSetAside
        # increase() is 0 for a counter that has just appeared, so the second clause covers that case.
        expr: >-
          increase(agentworld_actions_set_aside_total[10m]) > 0
          or (agentworld_actions_set_aside_total unless agentworld_actions_set_aside_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} failed to execute actions and dropped them (cause
            {{ $labels.cause }}, module {{ $labels.module }}).
          description: >-
            The pod's log lists the actions. If the cause is a timeout, reduce the work that the module does for one
            action, or give the validators more CPU.

      - alert: BeatPostponed
        expr: max by (namespace, agentworld_dev_world) (agentworld_beat_postponed) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Time has stopped in World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} because its beat
            (periodic timer event) is failing.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Degraded
            condition names the failing module. Actions are still being committed, so you can publish corrected rules.

      - alert: RulesFailing
        expr: max by (namespace, agentworld_dev_world, module) (agentworld_failing_rules) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            Rules of module {{ $labels.module }} fail in World
            {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }}.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The RulesFailing
            condition names the file and the line. Deploy corrected rules.

      - alert: BackupOld
        # A node without a bucket reports 0.
        expr: min by (namespace, agentworld_dev_world) (agentworld_bucket_age_seconds > 0) > 3 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The latest complete backup of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} is
            {{ $value | humanizeDuration }} old.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Bucket Problem
            field under Storage explains why the nodes cannot write to the bucket, and how to fix it.

      - alert: PruningSuspended
        # One node is enough, because only the node that was asked for a damaged block detects the damage.
        expr: max by (namespace, agentworld_dev_world) (agentworld_pruning_suspended) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            Pruning is suspended in World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} because pruned
            blocks cannot be read back from its bucket, so its volumes keep growing.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Bucket Problem
            field under Storage gives the cause and the remedy.

      - alert: CertificateInvalid
        expr: min by (namespace, agentworld_dev_world) (agentworld_tls_certificate_valid) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            The TLS certificate of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} is missing, unusable
            or expired.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The condition
            CertificateValid gives the cause. Repair the Secret of spec.gateway.tls, and the nodes load it without a
            restart.

      - alert: CertificateExpiring
        expr: >-
          min by (namespace, agentworld_dev_world) (
            (agentworld_tls_certificate_expiry_timestamp_seconds - time()) and agentworld_tls_certificate_expiring == 1
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The TLS certificate of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} expires in
            {{ $value | humanizeDuration }}.
          description: >-
            Renew the certificate in the Secret of spec.gateway.tls. If cert-manager issues it, run
            `kubectl describe certificates -n {{ $labels.namespace }}` to see why it has not been renewed.

      - alert: AlertsUndelivered
        expr: agentworld_dead_letters > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} has failed to deliver {{ $value }} alerts.
          description: >-
            Run `kubectl exec -n {{ $labels.namespace }} {{ $labels.pod }} -- agentworld dead-letters list` to see why
            the deliveries failed. Once you have repaired the receiver, the alerts are sent again automatically.

      - alert: OperatorFailing
        expr: >-
          increase(agentworld_operator_reconcile_failures_total[15m]) > 10 or agentworld_operator_deaf_watches > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator in namespace {{ $labels.namespace }} is failing to reconcile or watch Worlds.
          description: >-
            Check `kubectl logs -n {{ $labels.namespace }} {{ $labels.pod }}`. Worlds keep running, but changes to them
            are delayed.

      - alert: OperatorNamespaceUnavailable
        expr: max by (namespace, watched_namespace) (agentworld_operator_namespace_unavailable) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator cannot manage the Worlds in namespace {{ $labels.watched_namespace }}.
          description: >-
            If the namespace was deleted, remove it from the chart's watchNamespaces. Otherwise, check the operator's
            log. If a quota rejects the operator's Lease, increase the quota. If its Role or RoleBinding is missing, run
            `helm upgrade` to restore them. Other namespaces are not affected.

      - alert: OperatorGone
        expr: >-
          count by (namespace) (last_over_time(agentworld_operator_worlds[1d]))
          unless count by (namespace) (agentworld_operator_worlds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The operator in namespace {{ $labels.namespace }} has stopped reporting metrics.
          description: >-
            Run `kubectl get pods,events -n {{ $labels.namespace }}`. Worlds keep running, but they are not repaired or
            updated while the operator is down.
