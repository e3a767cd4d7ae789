{{- $args := list "serve" "coordinator" "--id=$(POD)" }}
{{- $coordinator := dict "top" . "role" "coordinator" "own" .Values.coordinators "args" $args }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "bus-kv.name" $coordinator }}
  labels:
    {{- include "bus-kv.labels" $coordinator | nindent 4 }}
spec:
  replicas: {{ .Values.coordinators.replicas }}
  strategy:
    # A surge would not fit if every machine already has a coordinator and anti-affinity is required.
    rollingUpdate: {{ ternary "{maxSurge: 0, maxUnavailable: 1}" "{maxSurge: 1, maxUnavailable: 0}" (eq .Values.coordinators.antiAffinity "required") }}
  # Nodes are updated at the same time. Only a coordinator that saw a node stop keeps that node's places for it.
  minReadySeconds: 60
  selector:
    matchLabels:
      {{- include "bus-kv.selector" $coordinator | nindent 6 }}
  template:
    {{- include "bus-kv.server" $coordinator | nindent 4 }}
---
{{ include "bus-kv.budget" $coordinator }}
