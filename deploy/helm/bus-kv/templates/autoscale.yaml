{{- /* KEDA copies the gauge of the active coordinator to the StatefulSet. See docs/how-to/autoscale.md. */}}
{{- with .Values.autoscale }}
{{- if .enabled }}
{{- $nodes := include "bus-kv.name" (dict "top" $ "role" "node") }}
{{- $coordinators := include "bus-kv.name" (dict "top" $ "role" "coordinator") }}
{{- $query := printf "max(bus_kv_nodes_wanted{namespace=%q,bus_kv_process=~\"%s-[^-]+-[^-]+\"})" $.Release.Namespace $coordinators }}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $nodes }}
  labels:
    {{- include "bus-kv.labels" (dict "top" $ "role" "node") | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $nodes }}}
  minReplicaCount: {{ $.Values.nodes.replicas }}
  # The setting `autoscale` is the real limit. A lower one here would stop nodes that have replicas.
  maxReplicaCount: 99
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          {{- if .exact }}
          tolerance: "0"
          {{- end }}
          stabilizationWindowSeconds: 0
        scaleDown:
          {{- if .exact }}
          tolerance: "0"
          {{- end }}
          stabilizationWindowSeconds: 300
          policies: [{type: Pods, value: 1, periodSeconds: 600}]
  triggers:
    - type: prometheus
      metricType: AverageValue
      {{- with .authenticationRef }}
      authenticationRef: {{ toJson . }}
      {{- end }}
      metadata:
        serverAddress: {{ required "set autoscale.prometheus" .prometheus | quote }}
        query: {{ .query | default $query | quote }}
        threshold: "1"
        # Otherwise a missing gauge would count as 0, and stop nodes that have replicas.
        ignoreNullValues: "false"
        {{- with .authModes }}
        authModes: {{ quote . }}
        {{- end }}
{{- end }}
{{- end }}
