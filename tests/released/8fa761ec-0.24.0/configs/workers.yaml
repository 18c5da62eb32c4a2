# A scaling policy that adds and removes workers, within a budget and on any number of machines.
# A worker is a process with one slice of every layer.
# To use it, set `autoscaler: workers.yaml` in the cluster's configuration.
# `kittiwake policy check FILE` validates a policy. docs/reference/policies.md describes the keys.
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: workers}
mode: auto                      # advise: only report decisions; manual: make no decisions
evaluate_interval_s: 2
metrics_interval_s: 1
look_back_period_s: 20          # the load is averaged over this time

slo:
  - name: delay
    metric: notification_delay_ms
    quantile: 0.99
    target: 100
    window_s: 60
    burn_rate: {fast: {window_s: 60, factor: 10}, slow: {window_s: 900, factor: 2}}
  - name: subscribing
    metric: subscribe_ack_ms
    quantile: 0.99
    target: 500

cost:
  currency: EUR                 # replace these example prices with your own
  replica_hour: {connection_point: 0.02, access_point: 0.02, matcher: 0.04, exit_point: 0.02}
  budget_per_hour: 2.00
  min_efficiency: 0.40          # refuse a size whose predicted speed-up per slice is below 0.4
  min_marginal_speedup: 0.05
  on_conflict: slo

layers:
  worker:                       # the load is that of the whole process, and the price that of its four slices
    min_replicas: 1
    max_replicas: 64            # the budget and the free cores usually end the growth earlier
    triggers:
      - {type: load, target: 0.60, min: 0.45, max: 0.80}
      - {type: connections, target_per_replica: 2000}
      - {type: slo, name: delay}
      - {type: slo, name: subscribing}
    # Growth waits for the window and then for the delay, and so does shrinking: 4 s and 7 minutes in all.
    upscale_delay_s: 4
    downscale_delay_s: 120
    behavior:
      scale_up: {stabilization_window_s: 0, policies: []}       # no limit on the size of a step
      scale_down: {stabilization_window_s: 300, policies: []}

forecast: {method: linear, horizon: auto}

guards:
  warmup_s: 10                  # no decision for this long after a resize
  min_gain: 0.10
  block_s: 600
  catch_up_s: 30
  require_placeable: true       # growth waits for capacity; with ray.grow, a node is requested from Ray
  hold_peaks_s: 1h              # keep the size between load peaks that recur within this time
  disruption_budget: {max_group_share: 0.50}

fallback:
  failure_threshold: 5
  behavior: current
