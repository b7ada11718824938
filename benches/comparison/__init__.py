"""The parts of `benches/compare`. Each module imports only those above it.

processes   child processes, their CPU time, and ports
builds      compiles RaftLock and the load generators in ../drivers
clusters    starts RaftLock and each peer
loads       runs a load generator against a cluster
systems     the rows and columns of the comparison
record      the raw results, and their medians
rounds      measures the systems in turn
page        the comparison in RESULTS.md
targets     the performance targets
relay       adds latency to a TCP connection
checks      slow renewers must lose no lock
"""
