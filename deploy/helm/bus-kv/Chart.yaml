apiVersion: v2
name: bus-kv
description: Nodes and coordinators of bus_kv, a distributed key-value database on NATS
type: application
version: 0.4.0-dev0
appVersion: "0.4.0.dev0"
kubeVersion: ">=1.27.0-0"
