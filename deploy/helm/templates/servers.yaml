{{- $isSingle := eq (int .Values.replicas) 1 }}
{{- if not $isSingle }}
# The size of a new cluster; servers that belong to a cluster ignore it. It is outside the pod template so that scaling restarts no server.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftlock-bootstrap
  {{- include "raftlock.metadata" (list .) }}
data:
  servers: {{ quote .Values.replicas }}
---
{{- end }}
{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.serviceAccount.name | default "raftlock" | quote }}
  {{- include "raftlock.metadata" (list . .Values.serviceAccount.annotations) }}
---
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftlock
  {{- include "raftlock.metadata" (list .) }}
spec:
  serviceName: raftlock-peers
  replicas: {{ .Values.replicas }}
  # Start all pods in parallel, because none is ready until a quorum is running. Rolling upgrades still restart one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app: raftlock}
  template:
    metadata:
      {{- $annotations := dict }}
      {{- if .Values.serviceAccountTokens.enabled }}
      {{- $_ := set $annotations "kubectl.kubernetes.io/default-container" "raftlock" }}
      {{- end }}
      {{- include "raftlock.podMetadata" (list . "raftlock" (dict "podAnnotations" $annotations)) }}
    spec:
      {{- include "raftlock.podSpec" . }}
      {{- include "raftlock.serviceAccount" . }}
      affinity:
        {{- with .Values.affinity }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        # One server per Kubernetes node, so that a node failure takes down only one server.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raftlock}
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zones.topologyKey }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones.required }}
          labelSelector:
            matchLabels: {app: raftlock}
      # A graceful shutdown, including the leadership transfer, takes at most 10 seconds.
      terminationGracePeriodSeconds: 15
      # Change ownership only on a new volume. Otherwise every start would make the data directory accessible to the group.
      {{- include "raftlock.podSecurityContext" (list . (dict "fsGroupChangePolicy" "OnRootMismatch")) }}
      {{- if .Values.serviceAccountTokens.enabled }}
      # Without keys, a server would become ready but reject every service account token.
      initContainers:
        - name: fetch-keys
          {{- include "raftlock.fetchKeys" . }}
      {{- end }}
      containers:
        - name: raftlock
          {{- include "raftlock.image" (list . "") }}
          args:
            - serve
            - --seeds=raftlock-peers
            - --advertise=$(POD_NAME).raftlock-peers.$(POD_NAMESPACE).svc:50051
            - --peer-advertise=$(POD_NAME).raftlock-peers.$(POD_NAMESPACE).svc:50052
            # Kubernetes restarts every container that exits, but restarting after a disk failure can lose data.
            - --stay-when-failed
            {{- if ne .Values.clusterName "raftlock" }}
            - --cluster-name={{ .Values.clusterName }}
            {{- end }}
            {{- with .Values.history }}
            - --history={{ . }}
            {{- end }}
            {{- if .Values.acl }}
            - --auth=/etc/raftlock/acl/auth.toml
            {{- end }}
            {{- if .Values.serviceAccountTokens.enabled }}
            - {{ printf "--jwks=%s=/etc/raftlock/api-keys/jwks.json" .Values.serviceAccountTokens.issuer | quote }}
            {{- end }}
            {{- range $index, $oidc := .Values.oidcIssuers }}
            - {{ printf "--jwks=%s=/etc/raftlock/oidc-%d/%s" $oidc.issuer $index $oidc.key | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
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
              {{- if $isSingle }}
              value: "1"
              {{- else }}
              valueFrom: {configMapKeyRef: {name: raftlock-bootstrap, key: servers}}
              {{- end }}
            {{- if not (include "raftlock.historyIsConfigured" .) }}
            # Records who held each lock, for `raftlock history`. 0 turns it off.
            - {name: RAFTLOCK_HISTORY, value: 256MiB}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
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
            {{- toYaml .Values.resources | nindent 12 }}
          {{- include "raftlock.containerSecurityContext" . }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftlock}
            # Mount the whole directory: with `subPath`, the server would not see rotated certificates.
            - {name: tls, mountPath: /etc/raftlock/tls, readOnly: true}
            {{- if .Values.acl }}
            - {name: acl, mountPath: /etc/raftlock/acl, readOnly: true}
            {{- end }}
            {{- range $index, $_ := .Values.oidcIssuers }}
            - {name: oidc-{{ $index }}, mountPath: /etc/raftlock/oidc-{{ $index }}, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- if .Values.serviceAccountTokens.enabled }}
            - {name: api-keys, mountPath: /etc/raftlock/api-keys, readOnly: true}
        - name: refresh-keys
          {{- include "raftlock.fetchKeys" . }}
          args: [{{ quote .Values.serviceAccountTokens.refreshSeconds }}]
        {{- end }}
      volumes:
        {{- include "raftlock.tlsVolume" (list . .Values.tls.secretName) }}
        {{- if .Values.acl }}
        - name: acl
          configMap: {name: raftlock-acl}
        {{- end }}
        {{- range $index, $oidc := .Values.oidcIssuers }}
        - name: oidc-{{ $index }}
          configMap: {name: {{ quote $oidc.configMap }}}
        {{- end }}
        {{- if .Values.serviceAccountTokens.enabled }}
        - name: api-keys
          emptyDir: {}
        # Credentials for the API server, which the server's own container does not mount.
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  # Use a local disk or block storage, not NFS. Sized for the log plus snapshots of a full lock table.
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- if $isSingle }}
        # A single server has no quorum check. This template is immutable, so the API server itself refuses to turn a cluster into one.
        labels: {raftlock/single-server: "true"}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
---
# Lets node drains evict only one server at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftlock
  {{- include "raftlock.metadata" (list .) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftlock}
