{{/* A subchart cannot use the name of the release, which its parent usually gives to its own objects and pods. */}}
{{- define "raftq.name" -}}
{{- $default := .Chart.IsRoot | ternary .Release.Name "" -}}
{{- .Values.name | default $default | required "in a parent chart, set raftq.name to a name that no other object or pod has; to upgrade an installation, set it to the name of the release" -}}
{{- end -}}
{{/* The first three nodes form the cluster, and later ones join it. So these lists do not change with the number of nodes. */}}
{{- define "raftq.first" -}}
{{- $name := include "raftq.name" . -}}
{{- $nodes := list -}}
{{- range until (min 3 .Values.nodes | int) -}}
{{- $nodes = append $nodes (printf "%s-%d.%s-nodes:7678" $name . $name) -}}
{{- end -}}
{{- join "," $nodes -}}
{{- end -}}
{{- define "raftq.initial" -}}
{{- $name := include "raftq.name" . -}}
{{- $nodes := list -}}
{{- range until (min 3 .Values.nodes | int) -}}
{{- $nodes = append $nodes (printf "%s-%d=%s-%d.%s-nodes:7678" $name . $name . $name) -}}
{{- end -}}
{{- join "," $nodes -}}
{{- end -}}
