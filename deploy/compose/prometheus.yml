global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: bus_kv
    static_configs:
      - targets: ["c1:9464", "c2:9464", "n1:9464", "n2:9464", "n3:9464"]
