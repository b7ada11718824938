module load

go 1.24

require raftlock v0.1.9

replace raftlock => ../../../client/go
