{{- $name := .Release.Name -}}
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
      # A node waits for up to ten minutes until the others have a quorum without it (preStop).
      terminationGracePeriodSeconds: 660
      automountServiceAccountToken: {{ .Values.automountServiceAccountToken }}
      enableServiceLinks: false # they would set RAFTQ_PORT and the like, which are not settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: raftq
          image: {{ .Values.image }} # docker build --tag YOUR_REGISTRY/raftq:{{ .Chart.AppVersion }} .
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: https, containerPort: 7677}
            - {name: text, containerPort: 7979}
            - {name: peer, containerPort: 7678}
          env:
            - name: RAFTQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: RAFTQ_HTTP, value: "0.0.0.0:7677"}
            - {name: RAFTQ_TEXT, value: "0.0.0.0:7979"}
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
                command: [sh, -c, 'sleep 5; exec raftq cluster wait --without "$RAFTQ_NODE_ID" --for 10m']
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftq}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            # Only this pod's key, so that a ban locks a stolen pod out. Kubernetes does not update such a mount.
            - {name: nodes, mountPath: /node/node.pem, subPathExpr: "$(RAFTQ_NODE_ID).pem", readOnly: true}
            - {name: nodes, mountPath: /node/node.key, subPathExpr: "$(RAFTQ_NODE_ID).key", readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: {{ .Values.secret }}
            defaultMode: 0440
            items: [{key: ca.pem, path: ca.pem}, {key: tokens.toml, path: tokens.toml}, {key: node.token, path: node.token}]
        - name: nodes
          secret: {secretName: {{ .Values.secret }}, defaultMode: 0440}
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
