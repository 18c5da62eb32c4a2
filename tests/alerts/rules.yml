rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 1m

tests:
  - name: half of the readings have no time, and a few are late
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_folded_total', values: '0+100x30'}
      - {series: 'kittiwake_rule_skipped_total{reason="no_time"}', values: '0+50x30'}
      - {series: 'kittiwake_rule_skipped_total{reason="late"}', values: '0+2x30'}
      - {series: 'kittiwake_rule_skipped_total{reason="cleared"}', values: '0+50x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeRulesSkipReadings", alertstate="firing", reason="no_time", severity="ticket"}'
            value: 1

  - name: one key does not fit
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_rule_skipped_total{reason="full"}', values: '0x10 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 13m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeRulesFull", alertstate="firing", severity="ticket"}'
            value: 1

  - name: one group is abandoned, and another catches up
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_group_backlog_age_seconds{group="billing"}', values: '400+60x30'}
      - {series: 'kittiwake_group_backlog_age_seconds{group="routes"}', values: '600-20x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeGroupLags", alertstate="firing", group="billing", severity="ticket"}'
            value: 1

  - name: one sink falls behind, and another catches up
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_sink_up{sink="lake"}', values: '1x30'}
      - {series: 'kittiwake_sink_lag_seconds{sink="lake"}', values: '400+10x30'}
      - {series: 'kittiwake_sink_up{sink="chat"}', values: '1x30'}
      - {series: 'kittiwake_sink_lag_seconds{sink="chat"}', values: '600-20x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeSinkLags", alertstate="firing", sink="lake", severity="ticket"}'
            value: 1
