# Prometheus scrape targets: the `metrics.listen` addresses of raFLoRA (see docs/how-to/monitoring.md).
# board.json in this folder is a Grafana dashboard for these metrics.
global:
  scrape_interval: 15s

scrape_configs:
  - job_name: raflora-coordinator
    static_configs:
      - targets: ["127.0.0.1:9464"]
  - job_name: raflora-worker # a site scrapes only its own workers
    static_configs:
      - targets: ["127.0.0.1:9465"]
