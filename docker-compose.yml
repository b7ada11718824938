# A three-server cluster on one machine, for trying out RaftLock and testing failover:
#   docker compose up --build
#   raftlock status --endpoints localhost:5001,localhost:5002,localhost:5003
# Only the client port is published, and only to this machine. Anyone who can connect to the peer port (50052) can take control of the cluster.

x-node: &node
  # No shared `image` name: with the containerd image store, parallel builds of one tag can fail.
  build: .
  # No restart policy: a server whose disk failed exits with 74 and must be replaced, not restarted, and Docker's restart
  # policies cannot distinguish exit codes.
  # A graceful shutdown, including the leadership transfer, takes at most 10 seconds.
  stop_grace_period: 15s
  healthcheck:
    test: ["CMD", "raftlock", "health", "--endpoints", "127.0.0.1:50051"]
    interval: 2s
    timeout: 6s
    retries: 3
    start_period: 30s
  # The server writes only to its volume and needs no privileges.
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-cluster: &cluster
  CLUSTER_NODES: node1:50051,node2:50051,node3:50051

services:
  node1:
    <<: *node
    container_name: raftlock_node1
    environment: {<<: *cluster, NODE_ID: "1"}
    ports: ["127.0.0.1:5001:50051"]
    volumes: ["node1:/var/lib/raftlock"]
  node2:
    <<: *node
    container_name: raftlock_node2
    environment: {<<: *cluster, NODE_ID: "2"}
    ports: ["127.0.0.1:5002:50051"]
    volumes: ["node2:/var/lib/raftlock"]
  node3:
    <<: *node
    container_name: raftlock_node3
    environment: {<<: *cluster, NODE_ID: "3"}
    ports: ["127.0.0.1:5003:50051"]
    volumes: ["node3:/var/lib/raftlock"]

# Each server's log, vote and identity. `docker compose down` keeps these volumes; `down -v` deletes them.
volumes:
  node1:
  node2:
  node3:
