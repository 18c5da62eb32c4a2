# Tells Grafana where Prometheus is.
# Grafana reads this from its provisioning folder, or with GF_PATHS_PROVISIONING=.../configs/grafana/provisioning.
apiVersion: 1
datasources:
  - name: Prometheus
    uid: kittiwake-prometheus
    type: prometheus
    access: proxy
    url: ${KITTIWAKE_PROMETHEUS_URL}      # as http://127.0.0.1:9090; Grafana reads it from its environment
    jsonData:
      timeInterval: 5s                    # scrape_interval of configs/prometheus.yml; $__rate_interval is made from it
      httpMethod: POST
