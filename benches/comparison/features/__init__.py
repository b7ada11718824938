"""`benches/compare features`: the cost of each feature, through each interface. Each module imports only those above it.

stages      the servers, and the direct calls that prepare and observe a measurement
interfaces  the five clients, the command line, JSON, the Redis gateway and etcdctl, behind the same methods
meter       times an operation in turns with a plain pair, and counts its commits
rows        the features
report      the tables and the targets
run         measures every row through every interface
"""
