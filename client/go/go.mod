module raftlock

go 1.24
