# Generated from deploy/helm by `UPDATE_MANIFESTS=1 tests/external/run kubernetes -k chart`.
---
# Lets node drains evict only one server at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftlock
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftlock}
---
# The size of a new cluster; servers that belong to a cluster ignore it. It is outside the pod template so that scaling restarts no server.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftlock-bootstrap
data:
  servers: "3"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftlock
spec:
  serviceName: raftlock-peers
  replicas: 3
  # Start all pods in parallel, because none is ready until a quorum is running. Rolling upgrades still restart one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app: raftlock}
  template:
    metadata:
      labels:
        app: raftlock
    spec:
      automountServiceAccountToken: false
      affinity:
        # One server per Kubernetes node, so that a node failure takes down only one server.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raftlock}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftlock}
      # A graceful shutdown, including the leadership transfer, takes at most 10 seconds.
      terminationGracePeriodSeconds: 15
      # Change ownership only on a new volume. Otherwise every start would make the data directory accessible to the group.
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: raftlock
          image: "raftlock:0.4.0"
          args:
            - serve
            - --seeds=raftlock-peers
            - --advertise=$(POD_NAME).raftlock-peers.$(POD_NAMESPACE).svc:50051
            - --peer-advertise=$(POD_NAME).raftlock-peers.$(POD_NAMESPACE).svc:50052
            # Kubernetes restarts every container that exits, but restarting after a disk failure can lose data.
            - --stay-when-failed
          env:
            # Set in the environment so that `kubectl exec raftlock-0 -- raftlock status` uses it too.
            - {name: RAFTLOCK_TLS, value: /etc/raftlock/tls}
            # The volume is owned by root, so the server creates a subdirectory that only its own user can read.
            - {name: RAFTLOCK_DATA_DIR, value: /var/lib/raftlock/data}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: RAFTLOCK_BOOTSTRAP_EXPECT
              valueFrom: {configMapKeyRef: {name: raftlock-bootstrap, key: servers}}
            # Records who held each lock, for `raftlock history`. 0 turns it off.
            - {name: RAFTLOCK_HISTORY, value: 256MiB}
          ports:
            - {name: clients, containerPort: 50051}
            - {name: peers, containerPort: 50052}
            - {name: http, containerPort: 50053}
          # The port opens once the server has read its log, which can take minutes after a crash on a slow disk.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 150
          # /livez waits up to 10 seconds for Raft before reporting a failure.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            timeoutSeconds: 11
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 2
          # Memory covers two 1 GiB lock tables (a server holds two while installing a snapshot) plus overhead. You can reduce it after
          # lowering `table_bytes_max` with `raftlock limits`. There is no CPU limit, because a throttled leader can lose its leadership.
          resources:
            limits:
              memory: 2560Mi
            requests:
              cpu: 500m
              memory: 2560Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftlock}
            # Mount the whole directory: with `subPath`, the server would not see rotated certificates.
            - {name: tls, mountPath: /etc/raftlock/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: "raftlock-tls", defaultMode: 0440}
  # Use a local disk or block storage, not NFS. Sized for the log plus snapshots of a full lock table.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
