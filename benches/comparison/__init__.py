"""The parts of `benches/compare`. Each module imports only those above it.

processes   child processes, their CPU time, and ports
builds      compiles RaftLock and the load generators in ../drivers
relay       adds latency to a TCP connection
clusters    starts RaftLock and each peer
loads       runs a load generator against a cluster
training    the load for profile-guided optimization, which `benches/pgo` runs
systems     the rows and columns of the comparison
fleet       the rows and columns for many connections, and for a cloud network
record      the raw results, and their medians
rounds      measures the systems in turn
workloads   latency, failover and scale, without peers
page        RESULTS.md
targets     the performance targets
checks      slow renewers must lose no lock
"""
