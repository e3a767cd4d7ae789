{{- /*
A pod cannot tell a restart from its removal, so these hooks drain the surplus nodes before the StatefulSet shrinks,
and remove them from the cluster afterwards. They exist only in an upgrade that lowers nodes.replicas.
With autoscaling, the coordinator does both.
*/}}
{{- $name := include "bus-kv.name" (dict "top" . "role" "node") }}
{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- $surplus := list }}
{{- range untilStep (int .Values.nodes.replicas) $before 1 }}
{{- $surplus = append $surplus (printf "%s-%d" $name .) }}
{{- end }}
{{- $operator := dict "top" . "role" "operator" }}
{{- range $step, $hook := ternary (dict "drain" "pre-upgrade" "remove" "post-upgrade") dict (and (gt (len $surplus) 0) (not (.Values.autoscale).enabled)) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $step }}
  labels:
    {{- include "bus-kv.labels" $operator | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        {{- include "bus-kv.labels" $operator | nindent 8 }}
    spec:
      {{- include "bus-kv.pod" $operator | nindent 6 }}
      restartPolicy: Never
      nodeSelector: {{ toJson $.Values.nodes.nodeSelector }}
      tolerations: {{ toJson $.Values.nodes.tolerations }}
      containers:
        - name: {{ $step }}
          {{- include "bus-kv.container" $operator | nindent 10 }}
          resources: {{ toJson $.Values.coordinators.resources }}
          command: [python, -c, {{ $.Files.Get "scale_down.py" | quote }}, {{ $step }}]
          args: {{ toJson $surplus }}
{{- end }}
