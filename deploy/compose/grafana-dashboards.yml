apiVersion: 1
providers:
  - name: bus_kv
    type: file
    options: {path: /etc/grafana/dashboards}
