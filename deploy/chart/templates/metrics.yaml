{{- $name := include "raftq.name" . -}}
{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.metrics.labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  podMetricsEndpoints:
    - port: https
      scheme: https
      authorization:
        credentials: {{ toJson .Values.metrics.tokenSecret }}
      tlsConfig:
        ca: {secret: {name: {{ .Values.secret }}, key: ca.pem}}
        serverName: {{ $name }} # the certificates have no addresses of pods
      relabelings:
        - {targetLabel: job, replacement: raftq} # the alerts select this job
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- if .Values.metrics.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.metrics.labels }}
spec:
{{ .Files.Get "alerts.yml" | indent 2 }}
{{- end }}
