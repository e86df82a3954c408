# Prometheus for a mesh: scrapes proxies and agents, and evaluates alerts.yml beside this file.
# Each node needs a `[metrics]` section that listens where Prometheus reaches it, as in
# `listen = "10.0.0.11:7481"`. Check this file with `promtool check config prometheus.yml`.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alerts and the dashboard find their nodes by jobs whose names begin with `mesh`.
  - job_name: mesh-proxy
    static_configs:
      - targets:
          - proxy-1.example.com:7481
          - proxy-2.example.com:7481

  # Omit agents that Prometheus cannot reach: their outages show in the metrics of the proxies.
  # To scrape them through a proxy, see docs/operate/monitoring.md#scrape-hosts-behind-nat.
  - job_name: mesh-agent
    static_configs:
      - targets:
          - a1.internal.example.com:7481
