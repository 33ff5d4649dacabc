# Scrapes Drover and evaluates its alerts. List the private listener of every node. Prometheus listens on port 9090 too,
# so on the relay's machine start it with --web.listen-address=127.0.0.1:9091.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alerts expect this name. A second cluster needs a job of its own, such as drover-eu.
  - job_name: drover
    static_configs: &nodes
      - targets: ["127.0.0.1:9090"]

  # The tenants that are nearly full or being refused. The name must end in -workspaces, as in drover-eu-workspaces.
  # Put the value of DROVER_READ_TOKEN into the file read-token, beside this one.
  - job_name: drover-workspaces
    metrics_path: /metrics/workspaces
    scrape_interval: 60s
    scrape_timeout: 60s
    authorization:
      credentials_file: read-token
    static_configs: *nodes
