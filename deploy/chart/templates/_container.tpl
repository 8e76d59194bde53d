{{/* What the node's container shares with that of raftqd pg init, which reads and validates the same settings. */}}
{{- define "raftq.container" -}}
{{- $name := .Release.Name -}}
{{- $raft := eq .Values.backend "raft" -}}
image: {{ .Values.image }} # docker build --tag YOUR_REGISTRY/raftq:{{ .Chart.AppVersion }} .
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - name: RAFTQ_NODE_ID
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - {name: RAFTQ_HTTP, value: "0.0.0.0:7677"}
  - {name: RAFTQ_TEXT, value: "0.0.0.0:7979"}
  {{- if $raft }}
  - {name: RAFTQ_PEER, value: "0.0.0.0:7678"}
  - {name: RAFTQ_PEER_ADVERTISE, value: "$(RAFTQ_NODE_ID).{{ $name }}-nodes:7678"}
  - name: RAFTQ_INITIAL_CLUSTER
    value: {{ include "initial" . }}
  # For nodes that are added later, and for one that has lost its volume.
  - name: RAFTQ_JOIN
    value: {{ include "first" . }}
  - {name: RAFTQ_PEER_CA, value: /secrets/ca.pem}
  - {name: RAFTQ_PEER_CERT, value: /node/node.pem}
  - {name: RAFTQ_PEER_KEY, value: /node/node.key}
  {{- else }}
  - {name: RAFTQ_BACKEND, value: postgres}
  - name: RAFTQ_POSTGRES_DSN
    valueFrom: {secretKeyRef: {{ toJson .Values.postgres.dsnSecret }}}
  {{- end }}
  - {name: RAFTQ_TLS_CERT, value: /node/node.pem}
  - {name: RAFTQ_TLS_KEY, value: /node/node.key}
  - {name: RAFTQ_TOKENS, value: /secrets/tokens.toml}
  # For the command raftq in this container. Its token has no permissions.
  - {name: RAFTQ_URL, value: "raftqs://127.0.0.1:7979"}
  - {name: RAFTQ_CA, value: /secrets/ca.pem}
  - {name: RAFTQ_TOKEN_FILE, value: /secrets/node.token}
  {{- range $setting, $value := .Values.settings }}
  {{- /* Helm reads a large number as 4.194304e+06. */}}
  {{- $text := kindIs "float64" $value | ternary (int64 $value) $value }}
  - {name: {{ $setting }}, value: {{ $text | toString | quote }}}
  {{- end }}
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
