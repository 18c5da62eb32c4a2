rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 15s

tests:
  - name: a lane's backlog grows beyond 500, another one's stands above it, a third one's grows below it
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_lane_backlog_messages{layer="access_point", slot="0", to="matcher"}', values: '0+50x60'}
      - {series: 'kittiwake_lane_backlog_messages{layer="access_point", slot="1", to="matcher"}', values: '900x60'}
      - {series: 'kittiwake_lane_backlog_messages{layer="matcher", slot="0", to="exit_point"}', values: '0+5x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeBacklogGrowing", alertstate="firing", layer="access_point", severity="page", slot="0", to="matcher"}'
            value: 1

  - name: one matcher of two is busy; the coordinator may be
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '2x240'}
      - {series: 'kittiwake_useful_seconds_total{layer="matcher", slot="0"}', values: '0+13.5x60'}
      - {series: 'kittiwake_useful_seconds_total{layer="matcher", slot="1"}', values: '0+9x60'}
      - {series: 'kittiwake_useful_seconds_total{layer="coordinator", slot="0"}', values: '0+14.5x60'}
    promql_expr_test:
      - expr: 'round(layer_slot:kittiwake_useful:ratio1m{layer="matcher"}, 0.01)'
        eval_time: 5m
        exp_samples:
          - {labels: '{layer="matcher", slot="0"}', value: 0.9}
          - {labels: '{layer="matcher", slot="1"}', value: 0.6}
      - expr: 'ALERTS'
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeSliceBusy", alertstate="firing", layer="matcher", severity="ticket", slot="0"}'
            value: 1

  - name: two slices are 45 % busy each, first in processes of their own and then in one
    interval: 15s
    input_series:
      - {series: 'kittiwake_useful_seconds_total{layer="matcher", slot="0"}', values: '0+6.75x80'}
      - {series: 'kittiwake_useful_seconds_total{layer="exit_point", slot="0"}', values: '0+6.75x80'}
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x80'}
      - {series: 'kittiwake_slice_processes', values: '4x44 1x36'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeSharedProcessBusy", alertstate="firing", severity="ticket"}'
            value: 1

  - name: triggers propose four matchers, and there are two; what was decided does not count, nor what was proposed for a minute
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '2x120'}
      - {series: 'kittiwake_slices{layer="exit_point"}', values: '1x120'}
      - {series: 'kittiwake_desired_replicas{layer="matcher", trigger="utilization"}', values: '3.7x120'}
      - {series: 'kittiwake_desired_replicas{layer="matcher", trigger="decision"}', values: '2x120'}
      - {series: 'kittiwake_desired_replicas{layer="exit_point", trigger="utilization"}', values: '2x4 1.08x116'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeWantsMoreSlices", alertstate="firing", layer="matcher", severity="ticket"}'
            value: 1

  - name: one in a hundred is dropped
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_delivered_total{slot="0"}', values: '0+990x60'}
      - {series: 'kittiwake_dropped_total{slot="0", reason="drop_oldest"}', values: '0+10x60'}
    promql_expr_test:
      - {expr: 'round(reason:kittiwake_dropped:rate5m * 15)', eval_time: 10m, exp_samples: [{labels: '{reason="drop_oldest"}', value: 10}]}
      - expr: 'ALERTS'
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeDropsNotifications", alertstate="firing", severity="ticket"}', value: 1}

  - name: all that is dropped was replaced by a newer value, as asked for, or is one in ten thousand
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_delivered_total{slot="0"}', values: '0+10000x60'}
      - {series: 'kittiwake_dropped_total{slot="0", reason="latest_per_key"}', values: '0+5000x60'}
      - {series: 'kittiwake_dropped_total{slot="0", reason="quota"}', values: '0+1x60'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 12m, exp_samples: []}

  - name: a dead letter
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_dead_letters_total{slot="0"}', values: '0x20 1x200'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 4m, exp_samples: []}
      - expr: 'count by (alertname, alertstate) (ALERTS)'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KittiwakeDeadLetters", alertstate="firing"}', value: 1}]
      - {expr: 'ALERTS', eval_time: 30m, exp_samples: []}

  - name: a sink is down, and later drops
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_sink_up{sink="chat"}', values: '1x4 0x60 1x170'}
      - {series: 'kittiwake_sink_notifications_total{sink="chat", outcome="dropped"}', values: '0x70 5x170'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: 'count by (alertname, alertstate, sink) (ALERTS)'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KittiwakeSinkDown", alertstate="firing", sink="chat"}', value: 1}]
      - expr: 'count by (alertname, alertstate, sink) (ALERTS)'
        eval_time: 20m
        exp_samples: [{labels: '{alertname="KittiwakeSinkDrops", alertstate="firing", sink="chat"}', value: 1}]
      - {expr: 'ALERTS', eval_time: 40m, exp_samples: []}

  - name: of two clusters one drops, the other delivers more than enough to hide it if they were counted together
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher", cluster="a"}', values: '1x240'}
      - {series: 'kittiwake_delivered_total{slot="0", cluster="a"}', values: '0+90x60'}
      - {series: 'kittiwake_dropped_total{slot="0", cluster="a", reason="drop_newest"}', values: '0+10x60'}
      - {series: 'kittiwake_delivered_total{slot="0", cluster="b"}', values: '0+1000000x60'}
      - {series: 'kittiwake_dropped_total{slot="0", cluster="b", reason="drop_newest"}', values: '0x60'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeDropsNotifications", alertstate="firing", cluster="a", severity="ticket"}'
            value: 1
