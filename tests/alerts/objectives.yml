# promtool test rules tests/alerts/*.yml
rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 15s

tests:
  - name: a twentieth of the notifications is late, which is five times the budget and not ten
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_notification_delay_seconds_count{slot="0"}', values: '0+1000x240'}
      - {series: 'kittiwake_notification_delay_seconds_bucket{slot="0", le="0.1"}', values: '0+950x240'}
      - {series: 'kittiwake_notification_delay_seconds_bucket{slot="0", le="0.15"}', values: '0+1000x240'}
      - {series: 'kittiwake_notification_delay_seconds_bucket{slot="0", le="+Inf"}', values: '0+1000x240'}
    promql_expr_test:
      - {expr: 'round(cluster:kittiwake_notification_delay_late:ratio1m, 0.001)', eval_time: 10m, exp_samples: [{value: 0.05}]}
      - {expr: 'round(cluster:kittiwake_notification_delay_late:ratio30m, 0.001)', eval_time: 45m, exp_samples: [{value: 0.05}]}
      - expr: 'round(cluster:kittiwake_notification_delay_seconds:p99_1m, 0.001)'
        eval_time: 10m
        exp_samples: [{value: 0.14}]
      - expr: 'count by (alertname, alertstate) (ALERTS)'
        eval_time: 45m
        exp_samples: [{labels: '{alertname="KittiwakeDelayBudgetBurnsSlowly", alertstate="firing"}', value: 1}]

  - name: a fifth is late for two minutes, which pages within them and is over soon after
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_notification_delay_seconds_count{slot="0"}', values: '0+1000x120'}
      - {series: 'kittiwake_notification_delay_seconds_bucket{slot="0", le="0.1"}', values: '0+1000x40 40000+200x8 41800+1000x70'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="KittiwakeDelayBudgetBurnsFast"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS{alertname="KittiwakeDelayBudgetBurnsFast"}'
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeDelayBudgetBurnsFast", alertstate="firing", severity="page"}', value: 1}
      - {expr: 'ALERTS{alertname="KittiwakeDelayBudgetBurnsFast"}', eval_time: 15m, exp_samples: []}

  - name: without notifications there is no share of late ones, and no alert
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_notification_delay_seconds_count{slot="0"}', values: '7x240'}
      - {series: 'kittiwake_notification_delay_seconds_bucket{slot="0", le="0.1"}', values: '0x240'}
    promql_expr_test:
      - {expr: 'cluster:kittiwake_notification_delay_late:ratio5m', eval_time: 10m, exp_samples: []}
      - {expr: 'ALERTS', eval_time: 10m, exp_samples: []}

  - name: subscribing takes a second
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_subscribe_ack_seconds_bucket{slot="0", le="0.5"}', values: '0x80'}
      - {series: 'kittiwake_subscribe_ack_seconds_bucket{slot="0", le="1"}', values: '0+10x80'}
      - {series: 'kittiwake_subscribe_ack_seconds_bucket{slot="0", le="+Inf"}', values: '0+10x80'}
    alert_rule_test:
      - {alertname: KittiwakeSubscribeSlow, eval_time: 3m, exp_alerts: []}
    promql_expr_test:
      - expr: 'count by (alertname, alertstate) (ALERTS)'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KittiwakeSubscribeSlow", alertstate="firing"}', value: 1}]
