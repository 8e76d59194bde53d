# Three nodes, each with a volume of its own. docs/deploying.md#kubernetes says how to make the Secret "raftq".
#
#   kubectl apply --filename deploy/kubernetes.yml
#   kubectl exec raftq-0 -- raftq cluster
#
# scripts/generate manifest makes this file from deploy/chart. Helm has more settings: docs/deploying.md#kubernetes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftq
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftq}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7677}, {port: 7979}] # from everywhere: clients have tokens
    - ports: [{port: 7678}] # peer traffic, from nodes only
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftq}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftq
spec:
  maxUnavailable: 1 # the cluster keeps its quorum
  unhealthyPodEvictionPolicy: AlwaysAllow # a broken pod can move, whatever the others do
  selector:
    matchLabels: {app.kubernetes.io/name: raftq}
---
apiVersion: v1
kind: Service
metadata:
  name: raftq-nodes # gives each pod a name: raftq-0.raftq-nodes
  labels: {app.kubernetes.io/name: raftq}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before any of them is ready
  selector: {app.kubernetes.io/name: raftq}
  ports:
    - {name: peer, port: 7678}
    - {name: text, port: 7979}
---
apiVersion: v1
kind: Service
metadata:
  name: raftq # any node that is ready
  labels: {app.kubernetes.io/name: raftq}
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: raftq}
  ports:
    - {name: https, port: 7677}
    - {name: text, port: 7979}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftq
  labels: {app.kubernetes.io/name: raftq}
spec:
  serviceName: raftq-nodes
  replicas: 3
  podManagementPolicy: Parallel # no node is ready before a majority has started
  selector:
    matchLabels: {app.kubernetes.io/name: raftq}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftq}
    spec:
      topologySpreadConstraints: # one machine must not take two nodes with it
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor # do not count machines that take no pods, such as the control plane
          labelSelector:
            matchLabels: {app.kubernetes.io/name: raftq}
      # A node waits for up to ten minutes until the others have a quorum without it (preStop).
      terminationGracePeriodSeconds: 660
      automountServiceAccountToken: false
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
          image: raftq:0.3.0 # docker build --tag YOUR_REGISTRY/raftq:0.3.0 .
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: RAFTQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: RAFTQ_HTTP, value: "0.0.0.0:7677"}
            - {name: RAFTQ_TEXT, value: "0.0.0.0:7979"}
            - {name: RAFTQ_PEER, value: "0.0.0.0:7678"}
            - {name: RAFTQ_PEER_ADVERTISE, value: "$(RAFTQ_NODE_ID).raftq-nodes:7678"}
            - name: RAFTQ_INITIAL_CLUSTER
              value: raftq-0=raftq-0.raftq-nodes:7678,raftq-1=raftq-1.raftq-nodes:7678,raftq-2=raftq-2.raftq-nodes:7678
            # For nodes that are added later, and for one that has lost its volume.
            - name: RAFTQ_JOIN
              value: raftq-0.raftq-nodes:7678,raftq-1.raftq-nodes:7678,raftq-2.raftq-nodes:7678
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
          resources:
            requests: {"cpu":"500m","memory":"512Mi"}
            limits: {"memory":"2Gi"} # tasks can take a quarter of the memory
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftq}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            # Only this pod's key, so that a ban locks a stolen pod out. Kubernetes does not update such a mount.
            - {name: nodes, mountPath: /node/node.pem, subPathExpr: "$(RAFTQ_NODE_ID).pem", readOnly: true}
            - {name: nodes, mountPath: /node/node.key, subPathExpr: "$(RAFTQ_NODE_ID).key", readOnly: true}
          ports:
            - {name: https, containerPort: 7677}
            - {name: text, containerPort: 7979}
            - {name: peer, containerPort: 7678}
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
              exec: # first, clients of the service "raftq" are sent to other nodes
                command: [sh, -c, 'sleep 5; exec raftq cluster wait --without "$RAFTQ_NODE_ID" --for 10m']
      volumes:
        - name: secrets
          secret:
            secretName: raftq
            defaultMode: 0440
            items: [{key: ca.pem, path: ca.pem}, {key: tokens.toml, path: tokens.toml}, {key: node.token, path: node.token}]
        - name: nodes
          secret: {secretName: raftq, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
