rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 15s

tests:
  - name: the disk of one exit point is full, at once
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_output_disk_full{slot="0"}', values: '0x4 1x20'}
      - {series: 'kittiwake_output_disk_full{slot="1"}', values: '0x60'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 1m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 75s
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeOutputDiskFull", alertstate="firing", severity="page", slot="0"}', value: 1}

  - name: the data directory is full for two processes, one alert at once
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_disk_full{layer="connection_point", slot="0"}', values: '0x4 1x20'}
      - {series: 'kittiwake_disk_full{layer="coordinator", slot="0"}', values: '0x4 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 1m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 75s
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeDiskFull", alertstate="firing", severity="page"}', value: 1}

  - name: a disk hangs
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_disk_hung{layer="exit_point", slot="0"}', values: '0x4 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 1m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 75s
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeDiskHung", alertstate="firing", severity="page"}', value: 1}

  - name: the store is unavailable for longer than a failover takes
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_store_unavailable{layer="connection_point", slot="0"}', values: '0x4 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 135s
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeStoreUnavailable", alertstate="firing", severity="page"}', value: 1}

  - name: writes of one exit point fail all the time, one of another one has
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_output_errors_total{slot="0"}', values: '0+1x60'}
      - {series: 'kittiwake_output_errors_total{slot="1"}', values: '0x20 1x40'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeOutputFails", alertstate="firing", severity="page", slot="0"}', value: 1}

  - name: durable sessions are owed 900 MiB at one connection point and 600 at another
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_durable_bytes{slot="0"}', values: '943718400x60'}
      - {series: 'kittiwake_durable_bytes{slot="1"}', values: '629145600x60'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeDurableSessionsNearQuota", alertstate="firing", severity="ticket", slot="0"}'
            value: 1
