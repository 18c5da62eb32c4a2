rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a fleet loses most MQTT clients; a tiny fleet and a small loss do not count
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_mqtt_connections{cluster="a"}', values: '40x61 10x20'}
      - {series: 'kittiwake_mqtt_connections{cluster="b"}', values: '4x61 0x20'}
      - {series: 'kittiwake_mqtt_connections{cluster="c"}', values: '40x61 30x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 64m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 70m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeMqttClientsLost", alertstate="firing", cluster="a", severity="ticket"}'
            value: 1

  - name: a fifth of the payloads is unreadable in one cluster, and a hundredth in another
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_payloads_unread_total{cluster="a"}', values: '0+20x30'}
      - {series: 'kittiwake_publications_accepted_total{cluster="a"}', values: '0+100x30'}
      - {series: 'kittiwake_payloads_unread_total{cluster="b"}', values: '0+1x30'}
      - {series: 'kittiwake_publications_accepted_total{cluster="b"}', values: '0+100x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeMqttPayloadsUnread", alertstate="firing", cluster="a", severity="ticket"}'
            value: 1

  - name: a device retries a wrong password, while few logins expire
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_logins_total{outcome="wrong"}', values: '0+12x30'}
      - {series: 'kittiwake_logins_total{outcome="expired"}', values: '0+1x30'}
      - {series: 'kittiwake_logins_total{outcome="accepted"}', values: '0+100x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeLoginsFail", alertstate="firing", outcome="wrong", severity="ticket"}'
            value: 1

  - name: the directory fails once, and later for good
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_logins_total{outcome="unavailable"}', values: '0 1x10 2+1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 7m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeLoginsUnavailable", alertstate="firing", severity="page"}'
            value: 1

  - name: publications are denied all the time, and a filter once
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_refused_total{reason="publish"}', values: '0+1x30'}
      - {series: 'kittiwake_refused_total{reason="receive"}', values: '0 1x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeActionsDenied", alertstate="firing", reason="publish", severity="ticket"}'
            value: 1

  - name: one client is always throttled, and another briefly
    interval: 1m
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x90'}
      - {series: 'kittiwake_throttled_seconds_total{limit="publish"}', values: '0+55x30'}
      - {series: 'kittiwake_throttled_seconds_total{limit="filters"}', values: '0+5x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 25m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeClientsThrottled", alertstate="firing", limit="publish", severity="ticket"}'
            value: 1
