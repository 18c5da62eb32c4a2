rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a sink stalls and then loses data, a recovery passes, and a problem lasts
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_health_faults{kind="broker", name="state", cause="problem"}', values: '0 1 stale'}
      - {series: 'kittiwake_health_faults{kind="sink", name="chat", cause="stalled"}', values: '_x5 1x3 stale'}
      - {series: 'kittiwake_health_faults{kind="sink", name="chat", cause="lost"}', values: '_x10 1x3 stale'}
      - {series: 'kittiwake_health_faults{kind="sink", name="chat", cause="problem"}', values: '_x15 1x4 stale'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: 'count by (alertname, name) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{alertname="KittiwakeNotDelivering", name="chat"}', value: 1}]
      - expr: 'count by (alertname, name) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KittiwakeDataLost", name="chat"}', value: 1}]
      - expr: 'count by (alertname, name) (ALERTS{alertstate="firing"})'
        eval_time: 18m
        exp_samples: [{labels: '{alertname="KittiwakeNeedsAttention", name="chat"}', value: 1}]
      - {expr: 'ALERTS', eval_time: 25m, exp_samples: []}

  - name: a burst passes, a disk slows the publishers, and then backlogs only wait in their sockets
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_slowed_by{limit="process"}', values: '0 1 0x30'}
      - {series: 'kittiwake_slowed_by{limit="disk"}', values: '0x4 1x9 0x20'}
      - {series: 'kittiwake_socket_wait_seconds', values: '0x4 2x9 0.3x9 0.05x10'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: 'count by (alertname, limit) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="KittiwakePublishersSlowed", limit="disk"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 22m
        exp_samples: [{labels: '{alertname="KittiwakeSocketWaitHigh"}', value: 1}]
      - {expr: 'ALERTS', eval_time: 27m, exp_samples: []}

  - name: a limit is nearly reached
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_limit_used_percent{slot="0"}', values: '85x15'}
      - {series: 'kittiwake_limit_used_percent{slot="1"}', values: '79x15'}
    promql_expr_test:
      - expr: 'count by (alertname, slot) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="KittiwakeNearLimit", slot="0"}', value: 1}]

  - name: the memory is nearly full
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_memory_used_percent{slot="0"}', values: '80x15'}
      - {series: 'kittiwake_memory_used_percent{slot="1"}', values: '79x15'}
    promql_expr_test:
      - expr: 'count by (alertname, slot) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="KittiwakeMemoryNearlyFull", slot="0"}', value: 1}]

  - name: a certificate is half renewed
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_unusable_files', values: '1 0 1x15'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{labels: '{alertname="KittiwakeFileUnusable"}', value: 1}]
