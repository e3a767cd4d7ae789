# A complete cluster on one machine. It has no passwords, so its ports are published on 127.0.0.1 only.
#   docker compose --file deploy/compose/compose.yaml up --build --wait
name: bus-kv

x-nats: &nats
  image: nats:2.12-alpine
  restart: unless-stopped
  configs: [{source: nats, target: /etc/nats/nats.conf}]
  healthcheck:
    # This succeeds once JetStream has a leader.
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8222/healthz"]
    interval: 2s
    start_period: 60s

x-environment: &environment
  BUS_KV_NATS: nats://nats1:4222,nats://nats2:4222,nats://nats3:4222
  OTEL_EXPORTER_OTLP_TRACES_ENDPOINT: http://jaeger:4318/v1/traces

x-server: &server
  image: bus-kv:0.4.0.dev0
  pull_policy: never
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 2m
  # The first coordinator needs all three servers, to store the shard map three times.
  depends_on:
    nats1: {condition: service_healthy}
    nats2: {condition: service_healthy}
    nats3: {condition: service_healthy}

services:
  nats1:
    <<: *nats
    command: [nats-server, --config, /etc/nats/nats.conf, --name, nats1]
    ports: ["127.0.0.1:${NATS1_PORT:-4222}:4222"]
    volumes: ["nats1:/data"]
  nats2:
    <<: *nats
    command: [nats-server, --config, /etc/nats/nats.conf, --name, nats2]
    ports: ["127.0.0.1:${NATS2_PORT:-4223}:4222"]
    volumes: ["nats2:/data"]
  nats3:
    <<: *nats
    command: [nats-server, --config, /etc/nats/nats.conf, --name, nats3]
    ports: ["127.0.0.1:${NATS3_PORT:-4224}:4222"]
    volumes: ["nats3:/data"]

  c1:
    <<: *server
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    command: [serve, coordinator, --id, c1]
    environment: {<<: *environment, OTEL_SERVICE_NAME: c1}
  c2:
    <<: *server
    command: [serve, coordinator, --id, c2]
    environment: {<<: *environment, OTEL_SERVICE_NAME: c2}

  n1:
    <<: *server
    command: [serve, node, --id, n1, --data, /var/lib/bus-kv/data]
    environment: {<<: *environment, OTEL_SERVICE_NAME: n1}
    volumes: ["n1:/var/lib/bus-kv"]
  n2:
    <<: *server
    command: [serve, node, --id, n2, --data, /var/lib/bus-kv/data]
    environment: {<<: *environment, OTEL_SERVICE_NAME: n2}
    volumes: ["n2:/var/lib/bus-kv"]
  n3:
    <<: *server
    command: [serve, node, --id, n3, --data, /var/lib/bus-kv/data]
    environment: {<<: *environment, OTEL_SERVICE_NAME: n3}
    volumes: ["n3:/var/lib/bus-kv"]

  jaeger:
    image: jaegertracing/jaeger:2.13.0
    restart: unless-stopped
    ports: ["127.0.0.1:16686:16686", "127.0.0.1:4318:4318"]
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["prometheus:/prometheus"]
  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/bus_kv.json
    configs:
      - {source: datasources, target: /etc/grafana/provisioning/datasources/bus_kv.yml}
      - {source: dashboards, target: /etc/grafana/provisioning/dashboards/bus_kv.yml}
      - {source: dashboard, target: /etc/grafana/dashboards/bus_kv.json}
    ports: ["127.0.0.1:3000:3000"]

configs:
  nats: {file: nats.conf}
  prometheus: {file: prometheus.yml}
  datasources: {file: grafana-datasources.yml}
  dashboards: {file: grafana-dashboards.yml}
  alerts: {file: ../../observability/alerts.yml}
  dashboard: {file: ../../observability/dashboard.json}

volumes: {nats1: {}, nats2: {}, nats3: {}, n1: {}, n2: {}, n3: {}, prometheus: {}}
