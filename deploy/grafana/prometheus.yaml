# The configuration of Prometheus for compose.yaml.
global:
  scrape_interval: 10s
  evaluation_interval: 10s
rule_files: [prometheus-rules.yaml]
scrape_configs:
  - job_name: quipu
    static_configs:
      - targets: [broker-1:9094, broker-2:9094, broker-3:9094]
