{{- $name := include "raftq.name" . -}}
{{- $backup := .Values.backup | default dict -}}{{/* --reuse-values has none after an upgrade from 0.2.0 */}}
{{- if $backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ trunc 45 $name }}-backup # the name of a CronJob has at most 52 characters
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 21600 # no run starts while another one hangs
      template:
        metadata:
          labels: {app.kubernetes.io/name: {{ $name }}-backup} # not that of the nodes, which the services select
        spec:
          restartPolicy: Never
          {{- with .Values.nodeSelector }}
          nodeSelector: {{ toJson . }}
          {{- end }}
          {{- with .Values.tolerations }}
          tolerations: {{ toJson . }}
          {{- end }}
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: {{ .Values.image }}
              command: [sh, -c, {{ .Files.Get "raftq-backup" | toJson }}, raftq-backup, /backups, "{{ int $backup.keep }}"]
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              env:
                - {name: RAFTQ_URL, value: "https://{{ $name }}:7677"}
                - {name: RAFTQ_CA, value: /ca/ca.pem}
                - {name: RAFTQ_TOKEN_FILE, value: /token/backup.token}
              resources: {{ toJson $backup.resources }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: ca, mountPath: /ca, readOnly: true}
                - {name: token, mountPath: /token, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}
            - name: ca
              secret:
                secretName: {{ .Values.secret }}
                items: [{key: ca.pem, path: ca.pem}]
            - name: token
              secret:
                secretName: {{ quote $backup.tokenSecret.name }}
                defaultMode: 0440
                items: [{key: {{ quote $backup.tokenSecret.key }}, path: backup.token}]
{{- end }}
