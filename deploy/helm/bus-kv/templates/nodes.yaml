{{- $args := list "serve" "node" "--id=$(POD)" "--data=/var/lib/bus-kv/data" }}
{{- $node := dict "top" . "role" "node" "own" .Values.nodes "args" $args }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "bus-kv.name" $node }}
  labels:
    {{- include "bus-kv.labels" $node | nindent 4 }}
spec:
  {{- if not (.Values.autoscale).enabled }}
  replicas: {{ .Values.nodes.replicas }}
  {{- else }}
  {{- /* An upgrade keeps the current number. If it dropped the field, Kubernetes would reset it to 1. */}}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "bus-kv.name" $node) }}
  replicas: {{ .spec.replicas }}
  {{- end }}
  {{- end }}
  serviceName: {{ include "bus-kv.name" $node }}
  # A node may need the others to become ready, so all start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "bus-kv.selector" $node | nindent 6 }}
  template:
    {{- include "bus-kv.server" $node | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.nodes.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.nodes.storage.size }}}
---
# Clients talk to NATS. This Service only gives the pods their names.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "bus-kv.name" $node }}
  labels:
    {{- include "bus-kv.labels" $node | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{name: http, port: 9464, targetPort: http}]
  selector:
    {{- include "bus-kv.selector" $node | nindent 4 }}
---
{{ include "bus-kv.budget" $node }}
