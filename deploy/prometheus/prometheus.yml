# Scrapes the cluster of compose.yaml. For other clusters, change the addresses. Keep the job names
# and the label `node`, because the alerts and the dashboard rely on them. With several clusters,
# name the cluster beside each list of targets, as in `labels: {cluster: east}`.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: nbd-replica
    static_configs:
      - targets: [nbd-1-1:8080, nbd-1-2:8080, nbd-1-3:8080, nbd-2-1:8080, nbd-2-2:8080, nbd-2-3:8080]
    # The node of the profile `grow` is a target only while it runs.
    dns_sd_configs:
      - {names: [nbd-3-1], type: A, port: 8080}
    relabel_configs: &node
      - source_labels: [__meta_dns_name]
        regex: (.+)
        replacement: $1:8080
        target_label: __address__
      - source_labels: [__address__]
        regex: ([^:]+):.*
        target_label: node
  - job_name: nbd-lb
    static_configs:
      - targets: [nbd-lb-1:8080, nbd-lb-2:8080, nbd-lb-3:8080]
    relabel_configs: *node
  - job_name: nbd-balance
    static_configs:
      - targets: [nbd:8080]
    relabel_configs: *node
  - job_name: nbd-control
    static_configs:
      - targets: [nbd-control:8080]
    relabel_configs: *node
