# prometheus.yml for deploy/compose.tls.yaml: the same targets, over HTTPS.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: nbd-replica
    scheme: https
    tls_config: &tls {ca_file: /tls/ca-cert.pem}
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
    scheme: https
    tls_config: *tls
    static_configs:
      - targets: [nbd-lb-1:8080, nbd-lb-2:8080, nbd-lb-3:8080]
    relabel_configs: *node
  - job_name: nbd-balance
    scheme: https
    tls_config: *tls
    static_configs:
      - targets: [nbd:8080]
    relabel_configs: *node
  - job_name: nbd-control
    scheme: https
    tls_config: *tls
    static_configs:
      - targets: [nbd-control:8080]
    relabel_configs: *node
