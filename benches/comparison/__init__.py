"""The parts of `benches/compare`. Each module imports only those above it.

processes   child processes, their CPU time, and ports
tools       the versions of the peers and compilers, and how to install them
builds      compiles RaftLock and the load generators in ../drivers
relay       adds latency to a TCP connection
clusters    starts RaftLock and each peer
loads       runs a load generator against a cluster, and checks that a library holds its locks
training    the load for profile-guided optimization, which `benches/pgo` runs
systems     the kinds of row, and the columns
workloads   the row for latency, failover and memory
catalog     all rows
record      the raw results, and their medians
rounds      measures the systems in turn
markdown    formats figures and tables
ratios      the median of paired turns, with its interval
features    the cost of each feature, through each interface
targets     the performance targets
checks      slow renewers must lose no lock
paired      two server binaries, in many short turns
clients     the setups and versions of a client, in many short turns
production  each client with mTLS, an ACL file, the history and a maximum hold time, against the plain setup
page        RESULTS.md, and the README's figures
watches     the delay of a watch on a follower
regressions failover time, watch delay and recovery memory against a release
"""
