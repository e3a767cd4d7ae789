{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "bus-kv.name" (dict "top" . "role" "metrics") }}
  labels: {{ toJson .Values.podMonitor.labels }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: bus-kv
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  podMetricsEndpoints: [{port: http, path: /metrics}]
{{- end }}
