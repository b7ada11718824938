apiVersion: v2
name: raftlock
description: A replicated lock service with leases and fencing tokens
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.25.0-0"
keywords: [locks, leader-election, raft]
