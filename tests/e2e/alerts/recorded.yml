# Tests of deploy/alerts.yml for promtool, with metrics of conditions that take long to reproduce.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: slow nodes, full resources and damage
    interval: 15s
    input_series:
      - {series: 'raftq_problems{cluster="c", kind="node_lagging", severity="warning", node="n3"}', values: 1x40}
      - {series: 'raftq_problems{cluster="c", kind="nodes_diverged", severity="critical", node="n2"}', values: 1x40}
      - {series: 'raftq_event_loop_delay_seconds_bucket{instance="a", le="0.1"}', values: 0+1x40}
      - {series: 'raftq_event_loop_delay_seconds_bucket{instance="a", le="0.2"}', values: 0+2x40}
      - {series: 'raftq_event_loop_delay_seconds_bucket{instance="a", le="+Inf"}', values: 0+2x40}
      - {series: 'raftq_task_memory_bytes{instance="a"}', values: 90x80}
      - {series: 'raftq_task_memory_bytes{instance="b"}', values: 70x80}
      - {series: 'raftq_task_memory_limit_bytes{instance="a"}', values: 100x80}
      - {series: 'raftq_task_memory_limit_bytes{instance="b"}', values: 100x80}
      - {series: 'raftq_disk_available_bytes{instance="a"}', values: 900-1x80}
      - {series: 'raftq_disk_available_bytes{instance="b"}', values: 2000-1x80}
      - {series: 'raftq_problems{cluster="c", kind="values_damaged", severity="critical", node="n1"}', values: 1x80}
      - {series: 'raftq_repaired_values_total{instance="a"}', values: 0x20 1x60}
      - {series: 'raftq_repaired_values_total{instance="b"}', values: 3x80}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname="RaftqDiskFillingUp"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RaftqDiskFillingUp", instance="a"}', value: 1}
      - expr: count by (alertname, node, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftqNodeLagging", node="n3"}', value: 1}
          - {labels: '{alertname="RaftqNodesDiverged"}', value: 1}
          - {labels: '{alertname="RaftqHighEventLoopDelay", instance="a"}', value: 1}
          - {labels: '{alertname="RaftqClusterUnreachable"}', value: 1}
          - {labels: '{alertname="RaftqMemoryFillingUp", instance="a"}', value: 1}
          - {labels: '{alertname="RaftqValuesDamaged"}', value: 1}
          - {labels: '{alertname="RaftqValuesRepaired", instance="a"}', value: 1}

  - name: one of two nodes cannot log in to PostgreSQL
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="b"}', values: 0x20}
      - series: raftq_problems{cluster="c", instance="b", kind="no_leader", severity="critical", node="n2"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqNodeNotReady", severity="warning"}', value: 1}

  - name: no node reaches PostgreSQL
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 0x20}
      - {series: 'raftq_ready{cluster="c", instance="b"}', values: 0x20}
      - series: raftq_problems{cluster="c", instance="a", kind="no_leader", severity="critical", node="n1"}
        values: 1x20
      - series: raftq_problems{cluster="c", instance="b", kind="no_leader", severity="critical", node="n2"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqNodeNotReady", severity="warning"}', value: 2}
          - {labels: '{alertname="RaftqCannotWrite", severity="critical"}', value: 1}

  - name: an isolated node has an outdated view of peers, workers and the store
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="b"}', values: 0x20}
      - series: raftq_problems{cluster="c", instance="a", kind="node_lost", severity="warning", node="n2"}
        values: 1x20
      - series: raftq_problems{cluster="c", instance="b", kind="node_lost", severity="warning", node="n1"}
        values: 1x20
      - series: raftq_problems{cluster="c", instance="b", kind="no_worker", severity="critical"}
        values: 1x20
      - series: raftq_problems{cluster="c", instance="b", kind="node_warning", severity="critical", node="n2"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqNodeNotReady", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftqNodeLost", severity="warning"}', value: 1}

  - name: a leader that cannot commit counts even if it is not ready
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="b"}', values: 0x20}
      - series: raftq_problems{cluster="c", instance="b", kind="cannot_commit", severity="critical", node="n2"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqNodeNotReady", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftqCannotWrite", severity="critical"}', value: 1}

  - name: acknowledged writes are lost, so nobody must replace the node that has them
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="b"}', values: 1x20}
      - series: raftq_problems{cluster="c", instance="a", kind="node_lost", severity="critical", node="n3"}
        values: 1x20
      - series: raftq_problems{cluster="c", instance="b", kind="node_lost", severity="warning", node="n3"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqCriticalProblem", severity="critical"}', value: 1}

  - name: a missing worker fires only its own rule, whose delay users can raise
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - series: raftq_problems{cluster="c", instance="a", kind="no_worker", severity="critical"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqNoWorker", severity="critical"}', value: 1}

  - name: a store that alternates between full and nearly full keeps its warning
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - series: raftq_problems{cluster="c", instance="a", kind="node_warning", severity="critical", node="n1"}
        values: 1 0 1 0 1 0 1 0 1 0 1 0 1 0
      - series: raftq_problems{cluster="c", instance="a", kind="node_warning", severity="warning", node="n1"}
        values: 0 1 0 1 0 1 0 1 0 1 0 1 0 1
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqNodeWarning", severity="warning"}', value: 1}

  - name: damaged values page even if their node is too slow to list its problems in every scrape
    interval: 15s
    input_series:
      - {series: 'up{job="raftq"}', values: 1x20}
      - {series: 'raftq_ready{cluster="c", instance="a"}', values: 1x20}
      - {series: 'raftq_damaged_values{cluster="c", instance="a"}', values: 2x20}
      - series: raftq_problems{cluster="c", instance="a", kind="values_damaged", severity="critical", node="n1"}
        values: 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftqValuesDamaged", severity="critical"}', value: 1}

  - name: a learner that keeps up with a heavy load, one that has stopped, and one of an idle cluster
    interval: 15s
    input_series:
      - {series: 'raftq_raft_applied_index{cluster="c", instance="a"}', values: 0+15000x20}
      - {series: 'raftq_learner_lag_entries{cluster="c", instance="a", node="near"}', values: 500x20}
      - {series: 'raftq_learner_lag_entries{cluster="c", instance="a", node="stopped"}', values: 0+15000x20}
      - {series: 'raftq_raft_applied_index{cluster="idle", instance="b"}', values: 7x20}
      - {series: 'raftq_learner_lag_entries{cluster="idle", instance="b", node="even"}', values: 0x20}
      - {series: 'raftq_learner_lag_entries{cluster="idle", instance="b", node="one-short"}', values: 1x20}
    promql_expr_test:
      - expr: count by (node) (ALERTS{alertstate="firing", alertname="RaftqLearnerBehind"})
        eval_time: 3m
        exp_samples:
          - {labels: '{node="stopped"}', value: 1}
          - {labels: '{node="one-short"}', value: 1}
