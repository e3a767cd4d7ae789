{{/* The templates below take a dict: "top" is the chart's context, "role" is node, coordinator or operator. */}}

{{- define "bus-kv.name" -}}
{{ ternary .top.Release.Name (printf "%s-bus-kv" .top.Release.Name) (contains "bus-kv" .top.Release.Name) | trunc 30 | trimSuffix "-" | replace "." "-" }}-{{ .role }}
{{- end }}

{{- define "bus-kv.selector" -}}
app.kubernetes.io/name: bus-kv
app.kubernetes.io/instance: {{ .top.Release.Name | quote }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "bus-kv.labels" -}}
{{ include "bus-kv.selector" . }}
app.kubernetes.io/version: {{ .top.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .top.Release.Service }}
{{- end }}

{{/* Fields of every pod. It ends with the list of volumes. */}}
{{- define "bus-kv.pod" -}}
{{- $nats := .top.Values.nats -}}
automountServiceAccountToken: false
# Otherwise a Service named bus-kv-… would set variables that begin with BUS_KV_.
enableServiceLinks: false
{{- with .top.Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .top.Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- if and $nats.auth.secret (ne $nats.auth.kind "password") }}
  - name: auth
    secret:
      secretName: {{ $nats.auth.secret }}
      items: [{key: {{ .role }}, path: {{ .role }}}]
      defaultMode: 288  # 0440
  {{- end }}
  {{- with $nats.tls.secret }}
  - name: tls
    secret: {secretName: {{ . }}, defaultMode: 288}
  {{- end }}
{{- end }}

{{/* Fields of every container. */}}
{{- define "bus-kv.container" -}}
{{- $values := .top.Values }}
{{- $nats := $values.nats -}}
image: "{{ required "set image.repository" $values.image.repository }}:{{ $values.image.tag | default .top.Chart.AppVersion }}"
imagePullPolicy: {{ $values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - name: POD
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: BUS_KV_MACHINE
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  - {name: BUS_KV_METRICS_PORT, value: "9464"}
  - {name: BUS_KV_NATS, value: {{ quote $nats.url }}}
  - {name: BUS_KV_ROOT, value: {{ quote $nats.root }}}
  - {name: BUS_KV_JS_DOMAIN, value: {{ quote $nats.jsDomain }}}
  - {name: BUS_KV_TLS_HOSTNAME, value: {{ quote $nats.tls.hostname }}}
  {{- if eq .role "node" }}
  - name: BUS_KV_ZONE
    valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
  {{- end }}
  {{- if $nats.auth.secret }}
  - {name: BUS_KV_INBOX_PREFIX, value: _INBOX_{{ .role }}}
  {{- if eq $nats.auth.kind "password" }}
  - {name: BUS_KV_USER, value: {{ .role }}}
  - name: BUS_KV_PASSWORD
    valueFrom: {secretKeyRef: {name: {{ $nats.auth.secret }}, key: {{ .role }}}}
  {{- else }}
  - {name: {{ ternary "BUS_KV_CREDS" "BUS_KV_NKEY" (eq $nats.auth.kind "creds") }}, value: /etc/bus-kv/auth/{{ .role }}}
  {{- end }}
  {{- end }}
  {{- if $nats.tls.secret }}
  - {name: BUS_KV_TLS_CA, value: /etc/bus-kv/tls/ca.crt}
  {{- if $nats.tls.clientCertificate }}
  - {name: BUS_KV_TLS_CERT, value: /etc/bus-kv/tls/tls.crt}
  - {name: BUS_KV_TLS_KEY, value: /etc/bus-kv/tls/tls.key}
  {{- end }}
  {{- end }}
  {{- range $name, $value := $values.env }}
  - {name: {{ $name }}, value: {{ quote $value }}}
  {{- end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if eq .role "node" }}
  - {name: data, mountPath: /var/lib/bus-kv}
  {{- end }}
  {{- if and $nats.auth.secret (ne $nats.auth.kind "password") }}
  - {name: auth, mountPath: /etc/bus-kv/auth, readOnly: true}
  {{- end }}
  {{- if $nats.tls.secret }}
  - {name: tls, mountPath: /etc/bus-kv/tls, readOnly: true}
  {{- end }}
{{- end }}

{{/* The pod template of a node or coordinator. The dict also has "own", the role's values, and "args". */}}
{{- define "bus-kv.server" -}}
metadata:
  labels:
    {{- include "bus-kv.labels" . | nindent 4 }}
  annotations: {{ toJson .top.Values.podAnnotations }}
spec:
  {{- include "bus-kv.pod" . | nindent 2 }}
  # On SIGTERM a node finishes its requests and gives up its primaries, so it needs no preStop hook.
  terminationGracePeriodSeconds: 120
  nodeSelector: {{ toJson .own.nodeSelector }}
  tolerations: {{ toJson .own.tolerations }}
  {{- $selector := dict "matchLabels" (include "bus-kv.selector" . | fromYaml) }}
  {{- $machine := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
  affinity:
    podAntiAffinity:
      {{- if eq .own.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $machine }}]
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $machine }}}]
      {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector: {{ toJson $selector }}
  containers:
    - name: {{ .role }}
      {{- include "bus-kv.container" . | nindent 6 }}
      args:
        {{- range .args }}
        - {{ quote . }}
        {{- end }}
        {{- range $name, $value := .own.knobs }}
        {{- /* Helm would print a large number as 1e+06. */}}
        - "--knob={{ $name }}={{ toJson $value | trimAll "\"" }}"
        {{- end }}
      ports: [{name: http, containerPort: 9464}]
      resources: {{ toJson .own.resources }}
      startupProbe:
        httpGet: {path: /livez, port: http}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: {{ div .own.startupSeconds 2 }}
      livenessProbe:
        httpGet: {path: /livez, port: http}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: http}
        periodSeconds: 2
        timeoutSeconds: 5
        successThreshold: 2
        failureThreshold: 3
{{- end }}

{{- define "bus-kv.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "bus-kv.name" . }}
  labels:
    {{- include "bus-kv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "bus-kv.selector" . | nindent 6 }}
{{- end }}
