apiVersion: v2
name: raftq
description: A distributed task queue, replicated with Raft or stored in PostgreSQL
type: application
version: 0.3.0
appVersion: 0.3.0
