# Prometheus configuration for a cluster on this machine.
# Start Prometheus with: prometheus --config.file=configs/prometheus.yml
# Prometheus discovers all metrics endpoints through the coordinator, on port 7390 (metrics.port).
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [rules/*.yml]            # relative to this file

scrape_configs:
  - job_name: kittiwake
    http_sd_configs:
      - url: http://127.0.0.1:7390/targets
        refresh_interval: 5s
        # authorization: {credentials_file: /etc/kittiwake/metrics-token}
    # If metrics.token_file is set, uncomment both authorization lines.
    # authorization: {credentials_file: /etc/kittiwake/metrics-token}
    #
    # If Prometheus can read the data directory, it can use file-based discovery instead:
    # file_sd_configs:
    #   - {files: [/var/lib/kittiwake/metrics-targets.json]}
    #
    # For each `kittiwake edge`, add its /targets URL to http_sd_configs, and give the edge a `name` of its own.
    # For each `kittiwake link --metrics-port PORT`, add a target with a name of its own in the label `cluster`:
    # static_configs:
    #   - {targets: [127.0.0.1:7391], labels: {cluster: link-to-valencia}}

  - job_name: prometheus
    static_configs:
      - {targets: [127.0.0.1:9090]}

# alerting:
#   alertmanagers:
#     - static_configs: [{targets: [127.0.0.1:9093]}]
