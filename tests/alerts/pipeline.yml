rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a restart passes, an outage does not, and then a step hangs
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_pipeline_up', values: '1 0 0 1 0x7 1x10'}
      - {series: 'kittiwake_pipeline_quiet_seconds', values: '1x15 700x3 1'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KittiwakePipelineDown"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 17m
        exp_samples: [{labels: '{alertname="KittiwakePipelineHangs"}', value: 1}]

  - name: a table keeps up with a short retention, then lags until retention comes near
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_pipeline_lag_seconds{table="air"}', values: '5x4 400x30'}
      - {series: 'kittiwake_pipeline_overtaken_in_seconds{table="air"}', values: '600x4 90000x4 7200x2 90000x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="KittiwakePipelineOvertakenSoon"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{alertname="KittiwakePipelineLags"}', value: 1}]

  - name: PostgreSQL is down
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_pipeline_export_lag_seconds{table="air_1h", to="postgres"}', values: '0+60x30'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{alertname="KittiwakePipelineLags"}', value: 1}]

  - name: a few rejections pass, a changed type and many rejections do not
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_pipeline_rows_total{table="air"}', values: '0+100x70'}
      - {series: 'kittiwake_pipeline_rescued_total{table="air"}', values: '7+5x70'}
      - {series: 'kittiwake_pipeline_rescued_attributes_total{table="air"}', values: '7x15 8x55'}
      - {series: 'kittiwake_pipeline_rejected_total{table="air"}', values: '0+1x40 100+100x29'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 17m
        exp_samples: [{labels: '{alertname="KittiwakePipelineRescues"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 38m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 55m
        exp_samples: [{labels: '{alertname="KittiwakePipelineRejects"}', value: 1}]
