# Prometheus alerting rules. The chart wraps them in a PrometheusRule, and Prometheus can also load this file directly.
# The chart's PodMonitor copies the label agentworld_dev_world from the pods to their metrics.
#
# A failed node or operator reports nothing, and its successor reports under other labels. The recording rules therefore
# combine three witnesses: the operator, the surviving nodes, and Prometheus's own metric `up`. A rule that reads its
# own result, or its series in ALERTS, gets that of the previous evaluation, and so keeps it while a witness is away.
# The order of the rules matters, and they must stay in one group.
groups:
  - name: agent-world
    rules:
      # The conditions that the operator has reported last. They are kept for up to a day while it has no leader.
      - record: agentworld:operator_world_condition
        expr: >-
          max by (namespace, job, world, condition, status, reason) (
            agentworld_operator_world_condition{
              condition=~"Ready|Initialized|QuorumAvailable|Moving|Degraded|FaultTolerant"
            }
          )
          or (
            agentworld:operator_world_condition
            unless on (namespace, job) (agentworld_operator_leader == 1 or agentworld_operator_world_condition)
            and on (namespace, job) last_over_time(agentworld_operator_worlds[1d])
          )

      # The same, with the labels that the metrics of the World's nodes have.
      - record: agentworld:world_condition
        expr: >-
          label_replace(
            label_replace(
              max by (world, condition, status, reason) (agentworld:operator_world_condition),
              "namespace", "$1", "world", "(.+)/.+"
            ),
            "agentworld_dev_world", "$1", "world", ".+/(.+)"
          )

      # 1 or 0 if a running operator knows whether the World is ready. It does not poll the nodes of an invalid World.
      - record: agentworld:world_ready
        expr: >-
          max by (namespace, agentworld_dev_world) (
            (
              agentworld:world_condition{condition="Ready", status="True"}
              or agentworld:world_condition{condition="Ready", status="False", reason!="InvalidSpec"} * 0
            )
            and on (world) agentworld_operator_world_condition
          )

      # The Worlds that are not meant to run: hibernated, waiting for other parties to found them, or deleted. The pods
      # of a deleted World remain targets for as long as their Kubernetes node is down.
      - record: agentworld:world_exempt
        expr: >-
          max by (namespace, agentworld_dev_world) (
            agentworld:world_condition{condition="QuorumAvailable", reason="Hibernated"}
            or agentworld:world_condition{condition="Initialized", reason="WaitingForGenesis"}
          )
          or (
            (
              max by (namespace, agentworld_dev_world) (
                last_over_time(agentworld:world_condition{condition="Ready"}[1d])
              )
              and on () agentworld_operator_leader == 1
              or agentworld:world_exempt
            )
            and max by (namespace, agentworld_dev_world) (up{agentworld_dev_world!=""}) == 0
            unless on (namespace, agentworld_dev_world) agentworld:world_condition
            unless on (namespace) label_replace(
              agentworld_operator_namespace_unavailable, "namespace", "$1", "watched_namespace", "(.+)"
            )
          )

      - record: agentworld:node_down
        expr: >-
          max by (namespace, agentworld_dev_world, pod) (up{agentworld_dev_world!=""}) == 0
          unless on (namespace, agentworld_dev_world) agentworld:world_exempt

      # 1 if any pod of a World answers, or if any of its gateways can serve. A gateway cannot if it sees no quorum, or
      # lacks too many blocks to be ready. An evicted pod is not even a target, so pods that have vanished count as 0
      # until the operator confirms that the World does not need them.
      #
      # A gateway's pod is named after its World, whose own name may contain "gateway". After the longest World names,
      # Kubernetes cuts the word down to "gatew".
      - record: agentworld:world_pods_up
        expr: >-
          max by (namespace, agentworld_dev_world) (up{agentworld_dev_world!=""})
          or label_replace(
            max by (namespace, agentworld_dev_world) (
              (
                up{agentworld_dev_world!=""}
                unless on (namespace, pod) (
                  agentworld_spare_votes < 0 or agentworld_network_height - agentworld_head_height > 256
                )
                or up{agentworld_dev_world!=""} * 0
              )
              and on (namespace, agentworld_dev_world, pod) label_replace(
                up{agentworld_dev_world!="", pod=~".+-gatew(ay-[^.]+|[a-z0-9]{5,7})", pod!~".+-[0-9]{1,4}"},
                "agentworld_dev_world", "$1", "pod", "(.+)-gatew.+"
              )
            ),
            "pods", "gateways", "", ""
          )
          or (
            agentworld:world_pods_up * 0
            and on (namespace, agentworld_dev_world) agentworld:world_condition
            unless on (namespace, agentworld_dev_world) agentworld:world_ready == 1
          )

      # The Worlds that clients cannot use, according to any witness:
      # 1. The operator. If it has been silent for ten minutes, nodes that have recovered overrule its last report.
      # 2. The surviving nodes, none of which sees a quorum.
      # 3. Prometheus, unless the operator reaches the pods, as it does when a NetworkPolicy blocks only Prometheus.
      - record: agentworld:world_down
        expr: >-
          group by (namespace, agentworld_dev_world) (
            (
              agentworld:world_condition{condition="Ready", status="False", reason!="InvalidSpec"}
              unless on (namespace, agentworld_dev_world) (
                agentworld:world_pods_up{pods="gateways"} == 1
                and on (namespace, agentworld_dev_world) agentworld_spare_votes >= 0
                unless on (namespace, agentworld_dev_world) (
                  last_over_time(agentworld:world_ready[10m]) or agentworld:world_condition{reason="BlocksLost"}
                )
              )
            )
            or max by (namespace, agentworld_dev_world) (agentworld_spare_votes) < 0
            or (agentworld:world_pods_up == 0 unless on (namespace, agentworld_dev_world) agentworld:world_ready == 1)
          )
          unless agentworld:world_exempt

      # A new leader reports agentworld_operator_degraded only after it has reconciled the World.
      - record: agentworld:world_degraded
        expr: >-
          max by (namespace, job, world, reason) (agentworld_operator_degraded > 0)
          or on (world) max by (namespace, job, world, reason) (
            agentworld:operator_world_condition{condition="Degraded", status="True"}
          )

      - record: agentworld:world_degraded_timestamp_seconds
        expr: >-
          (agentworld:world_degraded_timestamp_seconds and on (world) agentworld:world_degraded)
          or group by (world) (agentworld:world_degraded) * time()

      # The time of the last complete backup. A node without a bucket reports the age 0. A restarted node counts from
      # its start, so a node whose bucket lacks old blocks is believed only if no earlier time is known. The time is
      # also kept while the operator is silent, because an evicted node then leaves no other sign.
      - record: agentworld:world_backup_timestamp_seconds
        expr: >-
          (
            time() - min by (namespace, agentworld_dev_world) (
              agentworld_bucket_age_seconds > 0
              unless on (namespace, pod) agentworld_bucket_height < on (namespace, agentworld_dev_world) group_left () (
                max by (namespace, agentworld_dev_world) (max_over_time(agentworld_head_height[1h] offset 10m))
                or max by (namespace, agentworld_dev_world) (agentworld_head_height)
              )
            )
            or agentworld:world_backup_timestamp_seconds and on (namespace, agentworld_dev_world) (
              agentworld_bucket_age_seconds > 0
              or agentworld:world_down
              or agentworld:node_down
              or agentworld:world_condition{condition="Degraded", status="True"}
              or (agentworld:world_condition unless on (namespace, agentworld_dev_world) agentworld:world_ready)
            )
            or time() - min by (namespace, agentworld_dev_world) (agentworld_bucket_age_seconds > 0)
          )
          unless agentworld:world_exempt

      # The highest number of revoked keys that any node has reported. The only node that knew them all may have failed.
      - record: agentworld:world_revoked_keys
        expr: >-
          max by (namespace, agentworld_dev_world) (
            agentworld_revoked_keys
            or agentworld:world_revoked_keys and on (namespace, agentworld_dev_world) agentworld:node_down
          )

      # The pods that were killed or evicted in the last hour. The range covers a change of the operator's leader.
      - record: agentworld:node_terminated
        expr: >-
          group by (namespace, agentworld_dev_world, pod, reason) (
            label_replace(
              max by (world, world_pod, reason) (last_over_time(agentworld_operator_termination_timestamp_seconds[1h]))
              > time() - 3600,
              "pod", "$1", "world_pod", "(.+)"
            )
            * on (world) group_left (namespace, agentworld_dev_world)
            group by (world, namespace, agentworld_dev_world) (agentworld:world_condition)
          )
          unless on (namespace, agentworld_dev_world) agentworld:world_exempt

      - alert: WorldUnavailable
        expr: agentworld:world_down
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} is unavailable, because it has no quorum or
            no gateway.
          description: >-
            Run `kubectl get pods -o wide -n {{ $labels.namespace }}` and `kubectl get nodes`. If the operator is
            running, the Ready condition in `kubectl describe aw {{ $labels.agentworld_dev_world }} -n
            {{ $labels.namespace }}` gives the cause. If not, start it first, because only it recreates validators.

      - alert: WorldStalled
        # Gateways without blocks report no stall, and may outnumber the nodes that do.
        expr: >-
          group by (namespace, agentworld_dev_world) (
            avg by (namespace, agentworld_dev_world) (agentworld_stalled) > 0.5
            or agentworld:world_condition{condition="Moving", status="False"}
            and on (namespace, agentworld_dev_world) last_over_time(agentworld:world_ready[10m])
            or ALERTS{alertname="WorldStalled", alertstate="firing"}
            and on (namespace, agentworld_dev_world) agentworld:world_down
          )
          unless agentworld:world_exempt
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} has stopped committing blocks.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Moving
            condition explains why the validators are waiting, and how to fix it. No committed action is lost.

      - alert: WorldDegraded
        # With `for`, every change of the reason would start the 15 minutes again.
        expr: agentworld:world_degraded and on (world) time() - agentworld:world_degraded_timestamp_seconds >= 15 * 60
        labels: {severity: warning}
        annotations:
          summary: World {{ $labels.world }} has been degraded for at least 15 minutes ({{ $labels.reason }}).
          description: >-
            Run `kubectl describe aw` for this World. The Degraded condition gives the cause and the remedy.

      - alert: WorldSharesNode
        expr: >-
          max by (namespace, agentworld_dev_world) (
            agentworld:world_condition{condition="FaultTolerant", reason="SharedNode"}
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} would not survive the loss of one
            Kubernetes node.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The FaultTolerant
            condition names the Kubernetes node and the remedy.

      - alert: WorldSharesZone
        # This is permanent in a cluster with too few zones, so it should not notify anyone by default.
        expr: >-
          max by (namespace, agentworld_dev_world) (
            agentworld:world_condition{condition="FaultTolerant", reason="SharedZone"}
          )
        for: 15m
        labels: {severity: info}
        annotations:
          summary: >-
            World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} would not survive the loss of one zone.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The FaultTolerant
            condition names the zone and the remedy.

      - alert: NodeUnreachable
        expr: agentworld:node_down
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Prometheus cannot scrape node {{ $labels.namespace }}/{{ $labels.pod }}, so its problems raise no alerts.
          description: >-
            Run `kubectl describe pod {{ $labels.pod }} -n {{ $labels.namespace }}`. If the pod is healthy, add
            Prometheus to the chart's networkPolicy.nodeMetricsFrom.

      - alert: NodeBehind
        # A node that is cut off does not learn of new blocks, so it is also compared with the other nodes. The offset
        # covers the time between their scrapes.
        expr: >-
          max without (instance) (
            agentworld_network_height - agentworld_head_height > 10
            or max by (namespace, agentworld_dev_world) (agentworld_head_height offset 2m)
            - on (namespace, agentworld_dev_world) group_right agentworld_head_height > 10
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} is {{ $value }} blocks behind its peers.
          description: >-
            The node fetches missing blocks automatically. If the lag does not decrease, run `kubectl exec -n
            {{ $labels.namespace }} {{ $labels.pod }} -- agentworld network doctor` and check the log of the pod.

      - alert: NodeOutOfMemory
        expr: agentworld:node_terminated{reason="OutOfMemory"}
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} ran out of memory and was OOM-killed in the last hour.
          description: >-
            Increase resources.limits.memory in the pod's template. `kubectl describe aw
            {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}` shows the event OutOfMemory, which names the
            limit and the template.

      - alert: NodeEvicted
        expr: agentworld:node_terminated{reason="PodEvicted"}
        labels: {severity: warning}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} was evicted for lack of memory or disk space in the last
            hour.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The event
            PodEvicted names the resource and the remedy.

      - alert: NodeStorageFillingUp
        # A node has no forecast for a short time after a restart, which must not resolve the alert.
        expr: min without (instance) (last_over_time(agentworld_storage_remaining_seconds[15m])) < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} will run out of space in {{ $value | humanizeDuration }}.
          description: >-
            The node stops when its volume is full. Increase storage.size in the World or Validator (and
            spec.storage.maxBlobBytes, if it is set), or enable spec.storage.pruneToBucket.

      - alert: NodeStorageNearlyFull
        expr: max without (instance) (agentworld_storage_used_ratio) >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The volume of node {{ $labels.namespace }}/{{ $labels.pod }} is {{ $value | humanizePercentage }} full.
          description: >-
            The node stops when its volume is full. Increase storage.size or storage.maxSize in the World or Validator,
            or enable spec.storage.pruneToBucket.
            If the volume does not expand, `kubectl describe pvc -n {{ $labels.namespace }}` shows why.

      - alert: NodeStorageFull
        expr: >-
          max without (instance) (agentworld_storage_full) == 1
          or max without (alertname, alertstate, severity) (ALERTS{alertname="NodeStorageFull", alertstate="firing"})
          and on (namespace, pod) agentworld:node_down
        labels: {severity: critical}
        annotations:
          summary: >-
            Node {{ $labels.namespace }}/{{ $labels.pod }} has stopped working because its data directory is full.
          description: >-
            Increase storage.size in the World or Validator, or enable spec.storage.pruneToBucket. No data is lost. Set
            storage.maxSize to expand the volume automatically before it fills up.

      - alert: NodeStorageLocked
        expr: >-
          max without (instance) (agentworld_storage_locked) == 1
          or max without (alertname, alertstate, severity) (ALERTS{alertname="NodeStorageLocked", alertstate="firing"})
          and on (namespace, pod) agentworld:node_down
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
            spec.governance.maxStateBytes, or delete data that is no longer needed.

      - alert: FuelUseHigh
        expr: >-
          max by (namespace, agentworld_dev_world, module) (agentworld_call_fuel_peak / agentworld_call_fuel_limit)
          > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            A call of module {{ $labels.module }} in World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }}
            has used {{ $value | humanizePercentage }} of its fuel.
          description: >-
            A call that exceeds the limit fails. Do less in one call, or raise spec.governance.fuelLimit of the World.
            For a compiled module that declares a lower limit, raise max_gas in its manifest.

      - alert: ConflictingVotes
        # Nodes keep proofs permanently, so alert only on proofs that appeared in the last day. The range keeps an
        # outage of yesterday from making old proofs look new.
        expr: >-
          max by (namespace, agentworld_dev_world) (agentworld_evidence) > (
            max by (namespace, agentworld_dev_world) (max_over_time(agentworld_evidence[1d] offset 1d))
            or max by (namespace, agentworld_dev_world) (agentworld_evidence) * 0
          )
          or max by (namespace, agentworld_dev_world) (agentworld_own_votes_heard_total) > 0
          or max by (namespace, agentworld_dev_world) (ALERTS{alertname="ConflictingVotes", alertstate="firing"})
          and agentworld:world_down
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
          max without (instance) (agentworld_revoked_keys) < on (namespace, agentworld_dev_world) group_left
          agentworld:world_revoked_keys
          or max without (alertname, alertstate, severity) (
            ALERTS{alertname="RevocationUnconfirmed", alertstate="firing"}
          )
          and on (namespace, pod) agentworld:node_down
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
            Node {{ $labels.namespace }}/{{ $labels.pod }} reports actions that were set aside (cause
            {{ $labels.cause }}, module {{ $labels.module }}).
          description: >-
            The pod's log lists the actions. If the cause is a timeout, reduce the work that the module does for one
            action, or give the validators more CPU. If it is a disagreement, the log names the validators on each
            side and their engines.

      - alert: BeatPostponed
        expr: >-
          max by (namespace, agentworld_dev_world) (agentworld_beat_postponed) == 1
          or max by (namespace, agentworld_dev_world) (ALERTS{alertname="BeatPostponed", alertstate="firing"})
          and agentworld:world_down
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Time has stopped in World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} because its beat
            (periodic timer event) is failing.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Degraded
            condition names the failing module, or the validators that disagree. Actions are still being committed, so
            you can publish corrected rules.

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

      - alert: BackupLate
        # One node that uploads in time is enough. A node without waiting blocks proves nothing, because it may have
        # fallen behind, so the heights decide whether blocks are missing.
        expr: >-
          min by (namespace, agentworld_dev_world) (
            (agentworld_bucket_lag_seconds > 0) - agentworld_bucket_recovery_point_seconds
          ) > 30
          and max by (namespace, agentworld_dev_world) (agentworld_head_height)
          > max by (namespace, agentworld_dev_world) (agentworld_bucket_height)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            The backup of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} has missed its recovery point
            by {{ $value | humanizeDuration }}.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. Under Storage,
            Bucket Height is the last block that can be restored, and Bucket Problem gives the cause.

      - alert: BackupOld
        expr: time() - agentworld:world_backup_timestamp_seconds > 3 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The latest complete backup of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} is
            {{ $value | humanizeDuration }} old.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Bucket Problem
            field under Storage explains why the nodes cannot write to the bucket, and how to fix it.

      - alert: BackupDamaged
        # One node is enough, because each node reads other parts of the bucket.
        expr: max by (namespace, agentworld_dev_world) (agentworld_bucket_damaged) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            The backup of World {{ $labels.namespace }}/{{ $labels.agentworld_dev_world }} has a missing or corrupt
            object that a node could not repair.
          description: >-
            Run `kubectl describe aw {{ $labels.agentworld_dev_world }} -n {{ $labels.namespace }}`. The Bucket Problem
            field under Storage names the object and the remedy.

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
        expr: >-
          min by (namespace, agentworld_dev_world) (agentworld_tls_certificate_valid) == 0
          or max by (namespace, agentworld_dev_world) (ALERTS{alertname="CertificateInvalid", alertstate="firing"})
          and agentworld:world_down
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
        # A node keeps its dead letters while it restarts, so its last value counts until it is scraped again.
        expr: >-
          (max without (instance) (agentworld_dead_letters)
          or max without (instance) (last_over_time(agentworld_dead_letters[5m]))) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.namespace }}/{{ $labels.pod }} has failed to deliver {{ $value }} alerts.
          description: >-
            Run `kubectl exec -n {{ $labels.namespace }} {{ $labels.pod }} -- agentworld dead-letters list` to see why
            the deliveries failed. Once you have repaired the receiver, the alerts are sent again automatically.

      - alert: OperatorFailing
        # The ranges in this rule and the next cover the time that a new leader needs to find the same problem.
        expr: >-
          sum by (namespace, job) (increase(agentworld_operator_reconcile_failures_total[15m])) > 10
          or max by (namespace, job) (agentworld_operator_deaf_watches) > 0
          or max by (namespace, job) (ALERTS{alertname="OperatorFailing", alertstate="firing"})
          and max by (namespace, job) (max_over_time(agentworld_operator_deaf_watches[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator in namespace {{ $labels.namespace }} is failing to reconcile or watch Worlds.
          description: >-
            Check `kubectl logs -n {{ $labels.namespace }} -l app.kubernetes.io/name=agent-world --tail=50`. Worlds keep
            running, but changes to them are delayed.

      - alert: OperatorNamespaceUnavailable
        expr: >-
          max by (namespace, watched_namespace) (agentworld_operator_namespace_unavailable) == 1
          or max by (namespace, watched_namespace) (
            ALERTS{alertname="OperatorNamespaceUnavailable", alertstate="firing"}
          )
          and max by (namespace, watched_namespace) (max_over_time(agentworld_operator_namespace_unavailable[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The operator cannot manage the Worlds in namespace {{ $labels.watched_namespace }}.
          description: >-
            If the namespace was deleted, remove it from the chart's watchNamespaces. Otherwise, check the operator's
            log. If a quota rejects the operator's Lease, increase the quota. If its Role or RoleBinding is missing, run
            `helm upgrade` to restore them. Other namespaces are not affected.

      - alert: OperatorGone
        # A standby does not count. After a day, the alert continues only while Worlds run without any operator, so that
        # it ends if the product was uninstalled. A Prometheus that has lost its data together with the operator knows
        # only the targets of the chart's ServiceMonitor.
        expr: >-
          (
            count by (namespace) (last_over_time(agentworld_operator_worlds[1d]))
            or count by (namespace) (up{job=~".*agent-world.*-metrics"} == 0)
            or count by (namespace) (ALERTS{alertname="OperatorGone", alertstate="firing"})
            and on () up{agentworld_dev_world!=""}
            unless on () agentworld_operator_leader == 1
          )
          unless count by (namespace) (agentworld_operator_worlds unless agentworld_operator_leader == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The operator in namespace {{ $labels.namespace }} has no active replica.
          description: >-
            Run `kubectl get pods,events -n {{ $labels.namespace }}`. Worlds keep running, but they are not repaired or
            updated while the operator is down.
