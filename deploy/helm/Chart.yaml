apiVersion: v2
name: octopii
description: A cluster of Octopii nodes with your state machine, and optional workers and backups
type: application
version: 2.0.0
appVersion: "2.0.0"
# The pause before a node stops is a `sleep` hook, which is on by default from 1.30.
kubeVersion: ">=1.30.0-0"
keywords: [raft, consensus, replication, python]
