module load

go 1.24

require raftlock v0.4.0

replace raftlock => ../../../client/go
