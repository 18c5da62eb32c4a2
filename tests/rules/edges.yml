rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 1m

tests:
  - name: an outbox fills
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_outbox_bytes', values: '0+50x20'}
      - {series: 'kittiwake_outbox_limit_bytes', values: '1000x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 19m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeOutboxNearlyFull", alertstate="firing", severity="page"}'
            value: 1
