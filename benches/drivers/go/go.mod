module load

go 1.24

require raftlock v0.3.0

replace raftlock => ../../../client/go
