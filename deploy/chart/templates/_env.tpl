{{/* The variables of the chart. */}}
{{- define "raftq.defaultEnv" -}}
{{- $name := include "raftq.name" . -}}
{{- $raft := eq .Values.backend "raft" -}}
- name: RAFTQ_NODE_ID
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- {name: RAFTQ_HTTP, value: "0.0.0.0:7677"}
- {name: RAFTQ_TEXT, value: "0.0.0.0:7979"}
{{- if $raft }}
- {name: RAFTQ_PEER, value: "0.0.0.0:7678"}
- {name: RAFTQ_PEER_ADVERTISE, value: "$(RAFTQ_NODE_ID).{{ $name }}-nodes:7678"}
- name: RAFTQ_INITIAL_CLUSTER
  value: {{ include "raftq.initial" . }}
# For nodes that are added later, and for one that has lost its volume.
- name: RAFTQ_JOIN
  value: {{ include "raftq.first" . }}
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
{{- end -}}

{{/* The variables of a container. A setting replaces one of the chart in its place, because $(NAME) needs that order. */}}
{{- define "raftq.env" -}}
{{- $settings := .Values.settings -}}
{{- if $settings }}
  {{- $names := list -}}
  {{- $defaults := dict -}}
  {{- range include "raftq.defaultEnv" . | fromYamlArray }}
    {{- $names = append $names .name -}}
    {{- $_ := set $defaults .name . -}}
  {{- end }}
  {{- range concat $names (keys $settings | sortAlpha) | uniq }}
    {{- if hasKey $settings . }}
- {name: {{ . }}, value: {{ include "raftq.text" (get $settings .) | quote }}}
    {{- else }}
- {{ get $defaults . | toJson }}
    {{- end }}
  {{- end }}
{{- else }}
  {{- include "raftq.defaultEnv" . }}
{{- end }}
{{- end -}}

{{/* A setting as text. Helm reads every number as a float, and would print a large one as 4.194304e+06. */}}
{{- define "raftq.text" -}}
{{- kindIs "float64" . | ternary (toJson .) (toString .) -}}
{{- end -}}
