# Prometheus recording rules: expressions that several dashboards and alerts share.
# Each rule is evaluated per cluster, and is named by the convention level:metric:operation.
# If you rename a rule, also update alerts.yml and the dashboards in configs/grafana.
groups:
  - name: kittiwake-rates
    rules:
      - record: cluster:kittiwake_publications_accepted:rate1m
        expr: sum by (cluster) (rate(kittiwake_publications_accepted_total[1m]))
      - record: cluster:kittiwake_delivered:rate1m
        expr: sum by (cluster) (rate(kittiwake_delivered_total[1m]))
      - record: reason:kittiwake_dropped:rate5m
        expr: sum by (cluster, reason) (rate(kittiwake_dropped_total[5m]))
      - record: layer_slot:kittiwake_useful:ratio1m         # utilisation of a slice
        expr: sum by (cluster, layer, slot) (rate(kittiwake_useful_seconds_total[1m]))

  # The objective: 99 % of notifications are in their subscriber's queue within 100 ms of the publication's acceptance.
  # The error budget is the remaining 1 %. If your scaling policy has another objective, change the bound here.
  # The bound must be a bucket of the histogram (see cluster/metrics/catalogue.py).
  - name: kittiwake-objectives
    rules:
      - record: cluster:kittiwake_notification_delay_late:ratio1m
        expr: >-
          1 - sum by (cluster) (rate(kittiwake_notification_delay_seconds_bucket{le="0.1"}[1m]))
          / (sum by (cluster) (rate(kittiwake_notification_delay_seconds_count[1m])) > 0)
      - record: cluster:kittiwake_notification_delay_late:ratio5m
        expr: >-
          1 - sum by (cluster) (rate(kittiwake_notification_delay_seconds_bucket{le="0.1"}[5m]))
          / (sum by (cluster) (rate(kittiwake_notification_delay_seconds_count[5m])) > 0)
      - record: cluster:kittiwake_notification_delay_late:ratio30m
        expr: >-
          1 - sum by (cluster) (rate(kittiwake_notification_delay_seconds_bucket{le="0.1"}[30m]))
          / (sum by (cluster) (rate(kittiwake_notification_delay_seconds_count[30m])) > 0)
      - record: cluster:kittiwake_notification_delay_seconds:p99_1m
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(kittiwake_notification_delay_seconds_bucket[1m])))
      - record: cluster:kittiwake_subscribe_ack_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(kittiwake_subscribe_ack_seconds_bucket[5m])))

  # accepted = matched + unmatched + rejected + repeated + abandoned + in flight, at each connection point, always.
  - name: kittiwake-books
    rules:
      - record: slot:kittiwake_publications_unaccounted:sum
        expr: >-
          sum by (cluster, slot) (kittiwake_publications_accepted_total)
          - sum by (cluster, slot) (kittiwake_publications_matched_total)
          - sum by (cluster, slot) (kittiwake_publications_unmatched_total)
          - sum by (cluster, slot) (kittiwake_publications_rejected_total)
          - sum by (cluster, slot) (kittiwake_publications_repeated_total)
          - sum by (cluster, slot) (kittiwake_publications_abandoned_total)
          - sum by (cluster, slot) (kittiwake_publications_in_flight)
