# Generated from deploy/helm by `UPDATE_MANIFESTS=1 tests/external/run kubernetes -k chart`.
---
# Restricts the peer port to RaftLock servers. By default, the client port and the HTTP port (probes and metrics) stay open.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftlock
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
    - ports:
        - port: 50051
        - port: 50053
---
# The Service for clients. Routes only to ready servers.
apiVersion: v1
kind: Service
metadata:
  name: raftlock
spec:
  selector: {app: raftlock}
  ports:
    - {name: clients, port: 50051}
---
# Headless Service that gives each server a DNS name, such as raftlock-0.raftlock-peers. The name raftlock-peers resolves to all servers.
apiVersion: v1
kind: Service
metadata:
  name: raftlock-peers
spec:
  clusterIP: None
  # Servers must discover each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {app: raftlock}
  ports:
    - {name: peers, port: 50052}
    # A service mesh routes only the declared ports of a headless Service.
    - {name: clients, port: 50051}
