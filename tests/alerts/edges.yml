rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 1m

tests:
  - name: one uplink stays disconnected, and another returns
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_uplink_connected{cluster="a"}', values: '0x30'}
      - {series: 'kittiwake_uplink_connected{cluster="b"}', values: '0x10 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeUplinkDown", alertstate="firing", cluster="a", severity="ticket"}'
            value: 1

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

  - name: readings expire, and later one is lost
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_outbox_dropped_total{reason="expired"}', values: '0+5x30'}
      - {series: 'kittiwake_outbox_dropped_total{reason="full"}', values: '0x10 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 13m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeOutboxDrops", alertstate="firing", reason="full", severity="ticket"}'
            value: 1

  - name: an edit supersedes a summary, and a running report loses another
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_outbox_dropped_total{reason="superseded_summary"}', values: '0x10 1x20'}
      - {series: 'kittiwake_outbox_dropped_total{reason="obsolete_summary"}', values: '0x10 1x20'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 13m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeOutboxDrops", alertstate="firing", reason="obsolete_summary", severity="ticket"}'
            value: 1

  - name: refused readings stay at one edge, and a problem ends at another
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_uplink_problems{cluster="a"}', values: '0x30'}
      - {series: 'kittiwake_outbox_refused_readings{cluster="a"}', values: '3x30'}
      - {series: 'kittiwake_uplink_problems{cluster="b"}', values: '1x5 0x25'}
      - {series: 'kittiwake_outbox_refused_readings{cluster="b"}', values: '0x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeUplinkNeedsAttention", alertstate="firing", cluster="a", severity="ticket"}'
            value: 1
