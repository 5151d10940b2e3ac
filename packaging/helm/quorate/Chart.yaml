apiVersion: v2
name: quorate
description: A replicated key-value store with the API of etcd
type: application
version: 0.1.0
appVersion: 0.1.0
# The pods use the action `sleep` before they stop.
kubeVersion: ">=1.30.0-0"
