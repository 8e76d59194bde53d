# Like recorded.yml, but over more than a day, which needs a longer interval.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
  - name: backups
    interval: 5m
    input_series:
      - {series: 'raftq_build_info{cluster="stopped"}', values: 1x340}
      - {series: 'raftq_last_export_timestamp_seconds{cluster="stopped", source_cluster="stopped"}', values: 1x340}
      - {series: 'raftq_build_info{cluster="restarted"}', values: 1x340}
      - {series: 'raftq_last_export_timestamp_seconds{cluster="restarted", source_cluster="restarted"}', values: 1 stale}
      - {series: 'raftq_build_info{cluster="never"}', values: 1x340}
      - {series: 'raftq_build_info{cluster="removed"}', values: 1 stale}
      - {series: 'raftq_last_export_timestamp_seconds{cluster="removed", source_cluster="removed"}', values: 1 stale}
      # The backups of the shards "main" and "mail" have moved from a node of one to a node of the other.
      - {series: 'raftq_build_info{cluster="main"}', values: 1x340}
      - {series: 'raftq_build_info{cluster="mail"}', values: 1x340}
      - {series: 'raftq_last_export_timestamp_seconds{cluster="main", source_cluster="main"}', values: 1x340}
      - {series: 'raftq_last_export_timestamp_seconds{cluster="mail", source_cluster="main"}', values: 1+300x340}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftqBackupsStopped"}
        eval_time: 25h
        exp_samples: []
      - expr: count by (cluster) (ALERTS{alertstate="firing", alertname="RaftqBackupsStopped"})
        eval_time: 27h
        exp_samples:
          - {labels: '{cluster="stopped"}', value: 1}
          - {labels: '{cluster="restarted"}', value: 1}
