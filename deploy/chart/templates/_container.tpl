{{/* What the node's container shares with that of raftqd pg init, which reads and validates the same settings. */}}
{{- define "raftq.container" -}}
{{- $raft := eq .Values.backend "raft" -}}
image: {{ .Values.image }} # docker build --tag YOUR_REGISTRY/raftq:{{ .Chart.AppVersion }} .
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  {{- include "raftq.env" . | trim | nindent 2 }}
resources:
  requests: {{ toJson .Values.resources.requests }}
  limits: {{ toJson .Values.resources.limits }} # tasks can take a quarter of the memory
volumeMounts:
  {{- if $raft }}
  - {name: data, mountPath: /var/lib/raftq}
  {{- else }}
  - {name: tmp, mountPath: /tmp} # the node copies the file of raftq import there to verify it
  - {name: postgres, mountPath: /postgres, readOnly: true} # for files that the DSN names, such as sslrootcert
  {{- end }}
  - {name: secrets, mountPath: /secrets, readOnly: true}
  # Only this pod's key, so that a ban locks a stolen pod out. Kubernetes does not update such a mount.
  - {name: nodes, mountPath: /node/node.pem, subPathExpr: "$(RAFTQ_NODE_ID).pem", readOnly: true}
  - {name: nodes, mountPath: /node/node.key, subPathExpr: "$(RAFTQ_NODE_ID).key", readOnly: true}
{{- end -}}
