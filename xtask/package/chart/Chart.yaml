apiVersion: v2
name: gramme
description: A distributed, leaderless key-value store
type: application
# The preStop sleep action requires Kubernetes 1.30.
kubeVersion: ">=1.30.0-0"
version: VERSION
appVersion: "VERSION"
