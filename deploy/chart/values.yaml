# Settings of the chart. docs/deploying.md#kubernetes says how to make the secrets.
image: raftq:0.3.0 # docker build --tag YOUR_REGISTRY/raftq:0.3.0 .
name: "" # of all objects and pods; "" is the name of the release, but a parent chart must set one
backend: raft # or postgres; it cannot be changed after the installation
nodes: 3 # with Raft, 3 tolerate one failure and 5 tolerate two; up to 5 have certificates

# The Secret that you create, with the files of all nodes. A pod mounts only its own key from it.
secret: raftq

postgres: # only with backend: postgres
  # The Secret that you create, with the connection string. Pods also mount its keys as files in /postgres.
  dsnSecret: {name: raftq-postgres, key: dsn}
  init: true # each new pod runs raftqd pg init, which creates or upgrades the schema; false while you restore a dump

storage: # only with backend: raft
  size: 10Gi
  class: "" # "" is the default of your cluster
resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi} # tasks can take a quarter of it

settings: {} # of raftqd, such as {RAFTQ_SNAPSHOT_BYTES: "64MiB"}; they replace the chart's own variables

automountServiceAccountToken: false # true if pods use their service account tokens: docs/security.md

service:
  type: ClusterIP
  annotations: {}

# DoNotSchedule: a pod waits rather than share a machine with another one. ScheduleAnyway: it shares.
spread: DoNotSchedule
nodeSelector: {}
tolerations: []
affinity: {}

backup: # a CronJob that exports, verifies and prunes: docs/backup.md#schedule-backups
  enabled: false
  schedule: "0 * * * *"
  keep: 72 # the number of files
  claim: raftq-backups # the PersistentVolumeClaim that you create, so that it outlives the release
  tokenSecret: {name: raftq-backup, key: backup.token} # a token with backup:* only
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}

metrics: # for the Prometheus operator
  podMonitor: false
  rules: false # the alerts of alerts.yml
  labels: {} # by which your Prometheus selects monitors and rules
  tokenSecret: {name: raftq-metrics, key: metrics.token} # a token with read:* only
