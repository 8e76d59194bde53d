{{- /*
Both backends use a StatefulSet, so certificates and client URLs are the same, and Kubernetes refuses an upgrade that
changes the backend. No other object depends on the backend, so such a failed upgrade does not disturb the nodes.
*/ -}}
{{- $name := include "raftq.name" . -}}
{{- $raft := eq .Values.backend "raft" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes # gives each pod a name: {{ $name }}-0.{{ $name }}-nodes
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before any of them is ready
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: peer, port: 7678}
    - {name: text, port: 7979}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }} # any node that is ready
  labels: {app.kubernetes.io/name: {{ $name }}}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: https, port: 7677}
    - {name: text, port: 7979}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1 # the cluster keeps its quorum
  unhealthyPodEvictionPolicy: AlwaysAllow # a broken pod can move, whatever the others do
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7677}, {port: 7979}] # from everywhere: clients have tokens
    - ports: [{port: 7678}] # peer traffic, from nodes only
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.nodes }}
  podManagementPolicy: Parallel # no node is ready before a majority has started
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      topologySpreadConstraints: # one machine must not take two nodes with it
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: {{ .Values.spread }}
          nodeTaintsPolicy: Honor # do not count machines that take no pods, such as the control plane
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- if $raft }}
      # A node waits for up to ten minutes until the others have a quorum without it (preStop).
      terminationGracePeriodSeconds: 660
      {{- else }}
      terminationGracePeriodSeconds: 60
      {{- end }}
      automountServiceAccountToken: {{ .Values.automountServiceAccountToken }}
      enableServiceLinks: false # they would set RAFTQ_PORT and the like, which are not settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if and (not $raft) .Values.postgres.init }}
      initContainers:
        - name: pg-init # several pods can run it at once
          args: [pg, init]
          {{- include "raftq.container" . | nindent 10 }}
      {{- end }}
      containers:
        - name: raftq
          {{- include "raftq.container" . | nindent 10 }}
          ports:
            - {name: https, containerPort: 7677}
            - {name: text, containerPort: 7979}
            {{- if $raft }}
            - {name: peer, containerPort: 7678}
            {{- end }}
          startupProbe: # until the cluster has formed, which can wait for the slowest machine
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 240
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec: # first, clients of the service "{{ $name }}" are sent to other nodes
                {{- if $raft }}
                command: [sh, -c, 'sleep 5; exec raftq cluster wait --without "$RAFTQ_NODE_ID" --for 10m']
                {{- else }}
                command: [sleep, "5"]
                {{- end }}
      volumes:
        - name: secrets
          secret:
            secretName: {{ .Values.secret }}
            defaultMode: 0440
            items: [{key: ca.pem, path: ca.pem}, {key: tokens.toml, path: tokens.toml}, {key: node.token, path: node.token}]
        - name: nodes
          secret: {secretName: {{ .Values.secret }}, defaultMode: 0440}
        {{- if not $raft }}
        - name: postgres
          secret: {secretName: {{ .Values.postgres.dsnSecret.name }}, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
        {{- end }}
  {{- if $raft }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
  {{- end }}
