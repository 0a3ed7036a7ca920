# Alert rules for Prometheus, which also loads this file as it is. The label agentworld_dev_world is that of the pods:
# the chart's PodMonitor passes it on.
groups:
  - name: agent-world
    rules:
      - alert: WorldStalled
        expr: avg by (namespace, agentworld_dev_world) (agentworld_stalled) > 0.5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} commits no block although one is due.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The condition Moving
            says what the validators wait for and what to do. No committed action is lost.

      - alert: WorldDegraded
        expr: agentworld_operator_degraded > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "World {{ $labels.world }} is in trouble: {{ $labels.reason }}."
          description: >-
            Run `kubectl describe aw` for this World. The condition Degraded, or Ready where the manifests are wrong,
            names the cause and the remedy.

      - alert: NodeBehind
        expr: agentworld_network_height - agentworld_head_height > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} lacks {{ $value }} blocks that others have.
          description: >-
            It fetches them by itself. If the number does not fall, run
            `kubectl exec -n {{ $labels.namespace }} {{ $labels.pod }} -- agentworld network doctor` and read its log.

      - alert: NodeStorageNearlyFull
        expr: agentworld_storage_used_ratio >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The volume of {{ $labels.namespace }}/{{ $labels.pod }} is {{ $value | humanizePercentage }} full.
          description: >-
            The node stops when the volume is full. Raise storage.size or storage.maxSize in the World or Validator. If
            the volume does not grow, `kubectl describe pvc -n {{ $labels.namespace }}` shows why.

      - alert: NodeStorageFull
        expr: agentworld_storage_full == 1
        labels: {severity: critical}
        annotations:
          summary: The data folder of {{ $labels.namespace }}/{{ $labels.pod }} is full, so the node has stopped working.
          description: >-
            Enlarge storage.size in the World or Validator, or free space on the volume. Nothing is lost. With
            storage.maxSize a volume grows before it is full.

      - alert: NodeStorageLocked
        expr: agentworld_storage_locked == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Another process has locked a database of {{ $labels.namespace }}/{{ $labels.pod }}, so the node has stopped working.
          description: >-
            The node's log names the file. Close the program that is writing to it, and the node continues. Nothing is
            lost.

      - alert: WorldStateNearlyFull
        expr: >-
          max by (namespace, agentworld_dev_world) (agentworld_state_bytes / (agentworld_state_limit_bytes > 0)) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The state of {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} uses
            {{ $value | humanizePercentage }} of its maximum size.
          description: >-
            Actions that would exceed the limit are refused. Give the nodes more memory and raise the limit with
            agentworld proposal state-limit, or delete data that nobody needs.

      - alert: ConflictingVotes
        # Proofs are kept for ever, so only those of the last day count.
        expr: >-
          max by (namespace, agentworld_dev_world) (agentworld_evidence) > (
            max by (namespace, agentworld_dev_world) (agentworld_evidence offset 1d)
            or max by (namespace, agentworld_dev_world) (agentworld_evidence) * 0
          )
          or max by (namespace, agentworld_dev_world) (agentworld_own_votes_heard_total) > 0
        labels: {severity: critical}
        annotations:
          summary: A validator of {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} votes twice, or another node has its key.
          description: >-
            `agentworld evidence list`, run in the pod of a validator, names the culprit. Revoke its key (spec.revoked of
            its MembershipKey) and find out who else holds it. If another party runs it, tell that party, or propose to
            put it out: `agentworld governance prepare remove`.

      - alert: RevocationUnconfirmed
        expr: >-
          agentworld_revoked_keys < on (namespace, agentworld_dev_world) group_left
          max by (namespace, agentworld_dev_world) (agentworld_revoked_keys)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} does not know every revoked key, so it still accepts one.
          description: >-
            It asks the others by itself. If it cannot reach them, check its network with
            `kubectl exec -n {{ $labels.namespace }} {{ $labels.pod }} -- agentworld network doctor`, or stop it.

      - alert: ActionsExpire
        # A counter that has just appeared has no increase yet.
        expr: >-
          increase(agentworld_actions_expired_total[10m]) > 0
          or (agentworld_actions_expired_total unless agentworld_actions_expired_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: Actions at {{ $labels.namespace }}/{{ $labels.pod }} waited too long for a block and were dropped.
          description: >-
            Agents must send them again. If the world commits blocks, it gets more actions than it can take: send fewer,
            or raise the limits of its mempool and blocks.

      - alert: ActionsSetAside
        # A counter that has just appeared has no increase yet.
        expr: >-
          increase(agentworld_actions_set_aside_total[10m]) > 0
          or (agentworld_actions_set_aside_total unless agentworld_actions_set_aside_total offset 10m) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.namespace }}/{{ $labels.pod }} could not execute actions and dropped them
            (cause {{ $labels.cause }}, module {{ $labels.module }}).
          description: >-
            The log of this pod names the actions. After a timeout, make the module do less work in one action, or give
            the validators more CPU.

      - alert: BeatPostponed
        expr: max by (namespace, agentworld_dev_world) (agentworld_beat_postponed) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Time stands still in World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }}, because its beat fails.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The condition Degraded
            names the module. Actions are still committed, so you can publish corrected rules.

      - alert: BackupOld
        # A node without a bucket says 0.
        expr: min by (namespace, agentworld_dev_world) (agentworld_bucket_age_seconds > 0) > 3 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last complete copy of {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} is {{ $value | humanizeDuration }} old.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. Under Storage,
            Bucket Problem says why nodes cannot write to the bucket, and what to do.

      - alert: PruningSuspended
        # One node is enough: only the node that was asked for a damaged block knows of the damage.
        expr: max by (namespace, agentworld_dev_world) (agentworld_pruning_suspended) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The bucket of {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} does not return pruned blocks, so volumes grow.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. Under Storage,
            Bucket Problem names the cause and the remedy.

      - alert: AlertsUndelivered
        expr: agentworld_dead_letters > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} cannot deliver {{ $value }} alerts.
          description: >-
            `kubectl exec -n {{ $labels.namespace }} {{ $labels.pod }} -- agentworld dead-letters list` says why their
            receiver refuses them. Repair it; they are sent again by themselves.

      - alert: OperatorFailing
        expr: >-
          increase(agentworld_operator_reconcile_failures_total[15m]) > 10 or agentworld_operator_deaf_watches > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator in namespace {{ $labels.namespace }} cannot do its work.
          description: >-
            Read `kubectl logs -n {{ $labels.namespace }} {{ $labels.pod }}`. Worlds go on running, but changes of them
            wait.

      - alert: OperatorNamespaceUnavailable
        expr: max by (namespace, watched_namespace) (agentworld_operator_namespace_unavailable) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator cannot manage the Worlds in namespace {{ $labels.watched_namespace }}.
          description: >-
            If the namespace was deleted, remove it from the chart's watchNamespaces. Otherwise read the operator's log:
            raise a quota that refuses its Lease, or run `helm upgrade` to restore its Role and RoleBinding there. Other
            namespaces are not affected.

      - alert: OperatorGone
        expr: >-
          count by (namespace) (last_over_time(agentworld_operator_worlds[1d]))
          unless count by (namespace) (agentworld_operator_worlds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The operator in namespace {{ $labels.namespace }} has no metrics any more.
          description: >-
            Run `kubectl get pods,events -n {{ $labels.namespace }}`. Worlds go on running, but nobody repairs or changes
            them.
