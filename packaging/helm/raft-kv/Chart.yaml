apiVersion: v2
name: raft-kv
description: A linearizable key-value store for locks, leader election and critical configuration
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.28.0-0"
