# Alerts of raftq nodes. The job is called raftq in prometheus.yml; it can have the nodes of several clusters.
#
# Most alerts come from raftq_problems, in which each node says what needs attention: the same list as on the web page
# and in `raftq check`. The nodes know their cluster, so an alert also comes if Prometheus does not know of a node.
groups:
  - name: raftq
    rules:
      - alert: RaftqClusterUnreachable
        expr: >-
          (group by (cluster) (last_over_time(raftq_build_info[1d])) unless group by (cluster) (raftq_build_info))
          or on () absent(up{job="raftq"} == 1)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of cluster {{ $labels.cluster }} answers"
          description: All its nodes are down, or Prometheus cannot reach them, or its token is refused. If the cluster was removed, this ends after a day.

      - alert: RaftqNodeDown
        expr: up{job="raftq"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The others go on while they are a majority. If it stopped itself, its log says why (docs/operations.md). Bring it back, or replace it (docs/cluster.md).

      - alert: RaftqCannotWrite
        expr: max by (cluster) (raftq_problems{kind=~"no_leader|cannot_commit"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} takes no changes"
          description: It has no leader, the leader's disk hangs, or PostgreSQL does not answer. `raftq check` says which, and what to do.

      - alert: RaftqNodeLost
        expr: max by (cluster, node) (raftq_problems{kind="node_lost"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The other nodes do not hear {{ $labels.node }}"
          description: Start it again, or put another one in its place (raftq cluster replace).

      - alert: RaftqNodeLagging
        expr: max by (cluster, node) (raftq_problems{kind="node_lagging"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} falls behind"
          description: It is too slow for the load, or its disk or its connection is.

      - alert: RaftqNodeWarning
        expr: max by (cluster, node) (raftq_problems{kind="node_warning"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has a warning"
          description: A disk or the memory is nearly full, a certificate ends soon, or a clock is wrong. `raftq check` says which.

      - alert: RaftqNoWorker
        expr: max by (cluster, queue) (raftq_problems{kind="no_worker"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The last worker of {{ $labels.queue }} has ended, and {{ $value }} tasks wait"
          description: Start workers again. `raftq workers` shows where the last ones ran.

      - alert: RaftqHighRetryRate
        expr: max by (cluster, queue) (raftq_problems{kind="tasks_retrying"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Many attempts in {{ $labels.queue }} fail; {{ $value }} tasks will be tried again"
          description: "See the errors: raftq failures {{ $labels.queue }} --retrying"

      - alert: RaftqTasksFailed
        expr: max by (cluster, queue) (raftq_problems{kind="tasks_failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.queue }} have failed for good, with a new error"
          description: "See why: raftq failures {{ $labels.queue }} --why"

      - alert: RaftqQueueBacklog
        expr: max by (cluster, queue) (raftq_problems{kind="queue_backlog"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.queue }} wait for too long, or soon will"
          description: Its workers are too few or too slow, or a limit of the queue holds the tasks back. `raftq check` says which.

      - alert: RaftqHighEventLoopDelay
        expr: histogram_quantile(0.9, sum by (cluster, instance, le) (rate(raftq_event_loop_delay_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is often {{ $value | humanizeDuration }} late"
          description: It gets too little CPU time, or has too much to do. If it leads, all others wait for it (raftq cluster transfer).

      - alert: RaftqFrequentLeaderChanges
        expr: changes(raftq_raft_term[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} terms in ten minutes"
          description: Elections follow each other; look at the network, the disks' syncs and the load.

      - alert: RaftqHighErrorRate
        expr: sum by (cluster, instance) (rate(raftq_http_requests_total{status=~"5.."}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot do what is asked of it"
          description: Answers 5xx; the node's log says why.
