# The Service for clients. Routes only to ready servers.
apiVersion: v1
kind: Service
metadata:
  name: raftlock
  {{- include "raftlock.metadata" (list . (.Values.service).annotations) }}
spec:
  {{- include "raftlock.serviceSpec" (.Values.service | default dict) }}
  selector: {app: raftlock}
  ports:
    - {name: clients, port: 50051}
---
# Headless Service that gives each server a DNS name, such as raftlock-0.raftlock-peers. The name raftlock-peers resolves to all servers.
apiVersion: v1
kind: Service
metadata:
  name: raftlock-peers
  {{- include "raftlock.metadata" (list .) }}
spec:
  clusterIP: None
  # Servers must discover each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {app: raftlock}
  ports:
    - {name: peers, port: 50052}
    # A service mesh routes only the declared ports of a headless Service.
    - {name: clients, port: 50051}
{{- if .Values.networkPolicy.enabled }}
---
# Restricts the peer port to RaftLock servers. By default, the client port and the HTTP port (probes and metrics) stay open.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftlock
  {{- include "raftlock.metadata" (list .) }}
spec:
  podSelector:
    matchLabels: {app: raftlock}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: raftlock}
      ports:
        - port: 50052
    {{- with .Values.networkPolicy }}
    {{- if or .clientsFrom .metricsFrom }}
    - ports:
        - port: 50051
      {{- with .clientsFrom }}
      from:
        - podSelector:
            matchExpressions:
              - {key: app, operator: In, values: [raftlock, raftlock-upgrade-check, raftlock-redis, raftlock-dashboard]}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports:
        - port: 50053
      {{- with .metricsFrom }}
      from: {{ toJson . }}
      {{- end }}
    {{- else }}
    - ports:
        - port: 50051
        - port: 50053
    {{- end }}
    {{- end }}
{{- end }}
