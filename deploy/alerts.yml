# Alerts of raftq nodes. The job is called raftq in prometheus.yml; it can have the nodes of several clusters.
#
# Most alerts come from raftq_problems, which has the same problems as the dashboard and
# `raftq check`. The nodes know their cluster, so alerts also fire if Prometheus does not know of a node.
# An alert is critical if the nodes call its problem critical, which is when `raftq check` exits with 2.
groups:
  - name: raftq
    rules:
      # The problems on which alerts are based. A node that is not ready has an outdated view, and cannot tell its own
      # isolation from an outage. So its problems count only while no node of its cluster is ready.
      - record: raftq:problems
        expr: raftq_problems unless on (cluster, instance) (raftq_ready == 0 and on (cluster) raftq_ready == 1)

      # Only the node that has sent an export knows of it, and only until it restarts. So this series remembers its own
      # last value. With shards, it has the cluster label of the default shard, whichever shard has sent the export.
      - record: raftq:last_export_timestamp_seconds
        expr: >-
          max by (cluster) (
            label_replace(max by (source_cluster) (raftq_last_export_timestamp_seconds), "cluster", "$1", "source_cluster", "(.+)")
            or last_over_time(raftq:last_export_timestamp_seconds[1w])
          ) and on (cluster) last_over_time(raftq_build_info[1d])

      - alert: RaftqCriticalProblem
        # The kinds that are left out are always critical, and have their own rules and delays.
        expr: >-
          max by (cluster, kind, node, queue) (raftq:problems{
            severity="critical", kind!~"no_leader|cannot_commit|nodes_diverged|values_damaged|no_worker"
          }) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has a critical problem on {{ $labels.node }}"
          description: >-
            New tasks are refused for lack of space, the disks are too slow, or acknowledged writes are lost.
            Run `raftq check` before you restart or replace a node. It says which, and what to do.

      - alert: RaftqClusterUnreachable
        expr: >-
          (group by (cluster) (last_over_time(raftq_build_info[1d])) unless group by (cluster) (raftq_build_info))
          or on () absent(up{job="raftq"} == 1)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of cluster {{ $labels.cluster }} is reachable"
          description: All its nodes are down, Prometheus cannot reach them, or its token is refused. If the cluster was removed, this alert resolves after a day.

      - alert: RaftqNodeDown
        expr: up{job="raftq"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: The cluster stays available while it has a quorum. If it stopped itself, its log says why (docs/recovery.md). Restart it, or replace it (docs/cluster.md).

      - alert: RaftqNodeNotReady
        expr: raftq_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running, but is not ready"
          description: It cannot reach a leader or PostgreSQL, or it is far behind. Its log says why.

      - alert: RaftqCannotWrite
        # A failed test write counts even if its node is not ready, because readiness only tests reads.
        expr: max by (cluster) (raftq:problems{kind="no_leader"} or raftq_problems{kind="cannot_commit"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} cannot commit writes"
          description: It has no leader, the leader's disk is stalled, or PostgreSQL does not respond. `raftq check` says which, and what to do.

      - alert: RaftqNodesDiverged
        expr: max by (cluster) (raftq:problems{kind="nodes_diverged"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The replicas of cluster {{ $labels.cluster }} differ"
          description: Nodes on one PostgreSQL database can lose tasks or deliver them twice. `raftq check` names the nodes, and docs/recovery.md says what to do.

      - alert: RaftqNodeLost
        # If the problem is critical, the node may have the only copy of some writes, and must not be replaced.
        expr: >-
          max by (cluster, node) (raftq:problems{kind="node_lost"}) > 0
          unless on (cluster, node) raftq:problems{kind="node_lost", severity="critical"}
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The other nodes cannot reach {{ $labels.node }}"
          description: Check its network and its log. If it has failed, restart or replace it (raftq cluster replace).

      - alert: RaftqNodeLagging
        expr: max by (cluster, node) (raftq:problems{kind="node_lagging"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is running, but cannot serve"
          description: Usually it is far behind the leader, because its CPU, disk or network is too slow. `raftq check` says why.

      - alert: RaftqLearnerBehind
        # A number of entries says little by itself, so compare it with the entries of the last 30 seconds.
        expr: >-
          max by (cluster, node) (raftq_learner_lag_entries)
          > on (cluster) group_left () (
            max by (cluster) (raftq_raft_applied_index) - max by (cluster) (raftq_raft_applied_index offset 30s)
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The learner {{ $labels.node }} is more than 30 seconds behind"
          description: A failover to it would lose the writes of that time. Check its network, disk and CPU (docs/second-site.md).

      - alert: RaftqNodeWarning
        # Both severities count, because a store at its limit alternates between them.
        expr: max by (cluster, node) (raftq:problems{kind="node_warning"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has a warning"
          description: A disk or the memory is nearly full, a certificate expires soon, a clock is skewed, or elections are frequent. `raftq check` says which.

      - alert: RaftqMemoryFillingUp
        expr: raftq_task_memory_bytes / raftq_task_memory_limit_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks take {{ $value | humanizePercentage }} of the memory limit of {{ $labels.instance }}"
          description: At 100 %, new tasks are refused. Drain the backlog, or add memory and raise --max-stored-bytes.

      - alert: RaftqDiskFillingUp
        expr: predict_linear(raftq_disk_available_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within four hours"
          description: New tasks are then refused. Drain the backlog, or enlarge the disk.

      - alert: RaftqValuesDamaged
        # A node exports raftq_damaged_values even if it is not ready, or too slow to list its problems.
        expr: max by (cluster) (raftq:problems{kind="values_damaged"} or raftq_damaged_values) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A node of cluster {{ $labels.cluster }} cannot read or repair the values of some tasks"
          description: It does not deliver these tasks. `raftq check` names them and the node (docs/recovery.md).

      - alert: RaftqValuesRepaired
        expr: increase(raftq_repaired_values_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged values from a peer"
          description: Its disk may be failing. Run raftq cluster verify, which reads and repairs all values.

      - alert: RaftqBackupsStopped
        # 26 hours suit daily backups. Lower the limit if yours are more frequent.
        expr: time() - raftq:last_export_timestamp_seconds > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The last complete export of cluster {{ $labels.cluster }} was {{ $value | humanizeDuration }} ago"
          description: Read the log of the timer or CronJob that takes the backups, or set one up (docs/backup.md).

      - alert: RaftqNoWorker
        expr: max by (cluster, queue) (raftq:problems{kind="no_worker"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No worker is polling {{ $labels.queue }}, and {{ $value }} tasks are waiting"
          description: Start workers again. `raftq workers` shows where the last ones ran.

      - alert: RaftqWorkersStalled
        expr: max by (cluster, queue) (raftq:problems{kind="workers_stalled"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Tasks of {{ $labels.queue }} hold all slots of their workers, limit or schedule, and do not end; {{ $value }} tasks are waiting"
          description: "They hang, or there are too few slots for such long tasks. See them: raftq jobs {{ $labels.queue }} --state running"

      - alert: RaftqHighRetryRate
        expr: max by (cluster, queue) (raftq:problems{kind="tasks_retrying"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Many attempts in {{ $labels.queue }} fail; {{ $value }} tasks will be retried"
          description: "See the errors: raftq failures {{ $labels.queue }} --retrying"

      - alert: RaftqTasksFailed
        expr: max by (cluster, queue) (raftq:problems{kind="tasks_failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.queue }} were dead-lettered with a new error"
          description: "See why: raftq failures {{ $labels.queue }} --why"

      - alert: RaftqWorkflowsStuck
        expr: max by (cluster, queue) (raftq:problems{kind=~"code_mismatch|workflows_blocked"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workflows or jobs of {{ $labels.queue }} cannot continue"
          description: They do not match the deployed code, or wait for a child that cannot run or for a dropped signal. `raftq check` says what to do.

      - alert: RaftqSchedulesOverdue
        expr: max by (cluster, queue) (raftq:problems{kind="schedule_overdue"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} schedules in {{ $labels.queue }} are overdue"
          description: Their runs cannot be enqueued, for example because a queue is full. `raftq check` says why.

      - alert: RaftqRollbackBlocked
        expr: max by (cluster, queue) (raftq:problems{kind="rollback_blocked"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Old and new code of {{ $labels.queue }} keep running side by side"
          description: The limits, schedules and subscriptions of the newer code apply. `raftq check` names a worker of each.

      - alert: RaftqPlansUnused
        expr: max by (cluster, queue) (raftq:problems{kind="plans_unused"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The plans of {{ $labels.queue }} have no effect"
          description: Nothing uses this limit or budget. If it was renamed, set the plans for the new name.

      - alert: RaftqSubscriberStuck
        expr: max by (cluster, queue) (raftq:problems{kind=~"topic_blocked|subscription_unused"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages of a topic wait in {{ $labels.queue }}"
          description: A subscriber is full, or no worker takes its copies. `raftq check` names the subscription.

      - alert: RaftqNoProgress
        # The node has already waited for five minutes. The range bridges the runs between two snoozes.
        expr: max by (cluster, queue) (max_over_time(raftq:problems{kind="no_progress"}[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} makes no progress; {{ $value }} tasks are waiting"
          description: No task has ended, completed a step or reported progress. `raftq check` names one, and what it waits for.

      - alert: RaftqScheduleSkipping
        expr: max by (cluster, queue) (max_over_time(raftq:problems{kind="schedule_skipping"}[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A schedule of {{ $labels.queue }} keeps skipping its runs"
          description: An earlier run does not start or does not end. `raftq check` says which, and why.

      - alert: RaftqTasksExpiring
        expr: max by (cluster, queue) (raftq:problems{kind="tasks_expiring"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Most tasks of {{ $labels.queue }} expire before a worker starts them"
          description: It has too few workers, or more tasks arrive than its limits allow.

      - alert: RaftqQueueBacklog
        # The range bridges short gaps in a backlog's growth.
        expr: max by (cluster, queue) (max_over_time(raftq:problems{kind="queue_backlog"}[1m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.queue }} have waited too long, or soon will"
          description: Its workers are too few or too slow, or its limit is too low. `raftq check` says more.

      - alert: RaftqHighEventLoopDelay
        expr: histogram_quantile(0.9, sum by (cluster, instance, le) (rate(raftq_event_loop_delay_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p90 event loop delay of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: It is starved of CPU time or overloaded. If it is the leader, it slows down the whole cluster (raftq cluster transfer).

      - alert: RaftqFrequentLeaderChanges
        expr: changes(raftq_raft_term[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} terms in ten minutes"
          description: Elections are frequent. Check the network, the disks' sync latency and the load.

      - alert: RaftqHighErrorRate
        expr: sum by (cluster, instance) (rate(raftq_http_requests_total{status=~"5.."}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} returns server errors"
          description: It responds with status 5xx. See the node's log.
