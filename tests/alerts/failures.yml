rule_files: [../../configs/rules/recording.yml, ../../configs/rules/alerts.yml]
evaluation_interval: 15s

tests:
  - name: a matcher is lost and not replaced; an exit point is, within half a minute
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_slices_lost{layer="matcher"}', values: '0x8 1x100'}
      - {series: 'kittiwake_slices_lost{layer="exit_point"}', values: '0x8 1x1 0x100'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3m, exp_samples: []}
    alert_rule_test:
      - alertname: KittiwakeSliceLost
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, layer: matcher}
            exp_annotations:
              summary: 1 of matcher lost for a minute and not replaced
              description: >-
                `kittiwake status` shows the lost slice and why its replacement cannot start. Usually a node has failed
                and the other nodes have no free cores (ray.cpus_per_role). Add a node, or scale in another layer.

  - name: a process dies every three minutes
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_recoveries_total', values: '0x11 1x11 2x11 3x11 4x11 5x11 6x11'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 6m, exp_samples: []}
      - expr: 'count by (alertname, alertstate) (ALERTS)'
        eval_time: 18m
        exp_samples: [{labels: '{alertname="KittiwakeSlicesDieAgainAndAgain", alertstate="firing"}', value: 1}]

  - name: one endpoint of two does not answer
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'up{job="kittiwake", instance="a:1"}', values: '1x8 0x40'}
      - {series: 'up{job="kittiwake", instance="b:1"}', values: '1x60'}
      - {series: 'up{job="other", instance="c:1"}', values: '0x60'}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="KittiwakeNotScraped", alertstate="firing", instance="a:1", job="kittiwake", severity="ticket"}'
            value: 1

  - name: nobody is there
    interval: 15s
    input_series:
      - {series: 'up{job="other"}', values: '1x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30s, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 3m
        exp_samples: [{labels: 'ALERTS{alertname="KittiwakeGone", alertstate="firing", severity="page"}', value: 1}]

  - name: one cluster of two is gone, comes back, and goes for good
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{cluster="a", layer="matcher"}', values: '1x400'}
      - {series: 'kittiwake_slices{cluster="b", layer="matcher"}', values: '1x8 stale _x11 1x8 stale'}
      - {series: 'kittiwake_slices{cluster="b", layer="exit_point"}', values: '1x8 stale _x11 1x8 stale'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 4m
        exp_samples: [{labels: 'ALERTS{alertname="KittiwakeGone", alertstate="firing", cluster="b", severity="page"}', value: 1}]
      - {expr: 'ALERTS', eval_time: 6m, exp_samples: []}
      - {expr: 'ALERTS', eval_time: 80m, exp_samples: []}
    alert_rule_test:
      - alertname: KittiwakeGone
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page, cluster: b}
            exp_annotations:
              summary: no coordinator is seen of cluster b
              description: >-
                Without a coordinator, traffic continues but nothing is replaced or scaled. If `kittiwake status` does
                not answer, run `kittiwake up` with the same data directory. If it answers, check the targets page of
                Prometheus and the discovery file in the data directory.

  - name: the only cluster is gone, which is one alert
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{cluster="a", layer="matcher"}', values: '1x8 stale'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 20m
        exp_samples: [{labels: 'ALERTS{alertname="KittiwakeGone", alertstate="firing", cluster="a", severity="page"}', value: 1}]
      - expr: 'ALERTS'
        eval_time: 80m
        exp_samples: [{labels: 'ALERTS{alertname="KittiwakeGone", alertstate="firing", severity="page"}', value: 1}]

  - name: view changes are given up again and again; they end all the same
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_transition_running', values: '1x60'}
      - {series: 'kittiwake_transitions_total{result="aborted"}', values: '0x7 1x7 2x7 3x7 4x7 5x30'}
      - {series: 'kittiwake_transitions_total{result="committed"}', values: '0x60'}
    promql_expr_test:
      - expr: 'count by (alertname, alertstate) (ALERTS)'
        eval_time: 9m
        exp_samples: [{labels: '{alertname="KittiwakeTransitionsFail", alertstate="firing"}', value: 1}]

  - name: a view change hangs
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_transition_running', values: '0x4 1x60'}
      - {series: 'kittiwake_transitions_total{result="committed"}', values: '5x70'}
      - {series: 'kittiwake_transitions_total{result="aborted"}', values: '0x70'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 5m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 8m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeTransitionStuck", alertstate="firing", severity="ticket"}', value: 1}

  - name: an operation of many waves is under way, and each of them ends
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_transition_running', values: '1x60'}
      - {series: 'kittiwake_transitions_total{result="committed"}', values: '5+1x60'}
      - {series: 'kittiwake_transitions_total{result="aborted"}', values: '0x60'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 10m, exp_samples: []}

  - name: the books of one connection point balance, and another one's do not
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_publications_accepted_total{slot="0"}', values: '0+100x60'}
      - {series: 'kittiwake_publications_matched_total{slot="0"}', values: '0+70x60'}
      - {series: 'kittiwake_publications_unmatched_total{slot="0"}', values: '0+20x60'}
      - {series: 'kittiwake_publications_rejected_total{slot="0"}', values: '0+4x60'}
      - {series: 'kittiwake_publications_repeated_total{slot="0"}', values: '0+3x60'}
      - {series: 'kittiwake_publications_abandoned_total{slot="0"}', values: '0+2x60'}
      - {series: 'kittiwake_publications_in_flight{slot="0"}', values: '0+1x60'}
      - {series: 'kittiwake_publications_accepted_total{slot="1"}', values: '100x60'}
      - {series: 'kittiwake_publications_matched_total{slot="1"}', values: '90x60'}
      - {series: 'kittiwake_publications_unmatched_total{slot="1"}', values: '0x60'}
      - {series: 'kittiwake_publications_rejected_total{slot="1"}', values: '0x60'}
      - {series: 'kittiwake_publications_repeated_total{slot="1"}', values: '0x60'}
      - {series: 'kittiwake_publications_abandoned_total{slot="1"}', values: '0x60'}
      - {series: 'kittiwake_publications_in_flight{slot="1"}', values: '7x60'}
    promql_expr_test:
      - expr: 'slot:kittiwake_publications_unaccounted:sum'
        eval_time: 5m
        exp_samples:
          - {labels: 'slot:kittiwake_publications_unaccounted:sum{slot="0"}', value: 0}
          - {labels: 'slot:kittiwake_publications_unaccounted:sum{slot="1"}', value: 3}
      - expr: 'ALERTS'
        eval_time: 5m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeBooksDoNotBalance", alertstate="firing", severity="ticket", slot="1"}', value: 1}

  - name: the certificate of one of two machines is renewed, and the other one's has less than a week left
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_certificate_expires_seconds{slot="0"}', values: '7776000-15x60'}
      - {series: 'kittiwake_certificate_expires_seconds{slot="1"}', values: '604815-15x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'ALERTS'
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeCertificateExpires", alertstate="firing", severity="ticket"}', value: 1}

  - name: a revocation list has less than a day left
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_client_trust_expires_seconds{slot="0"}', values: '86415-15x60'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeClientTrustExpires", alertstate="firing", severity="ticket"}', value: 1}

  - name: the authority of the hook has less than a week left
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_login_files_expire_seconds', values: '604815-15x60'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeLoginFileExpires", alertstate="firing", severity="ticket"}', value: 1}

  - name: the certificate for the connections between machines has less than a week left
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_lanes_certificate_expires_seconds{slot="0"}', values: '604815-15x60'}
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeLanesCertificateExpires", alertstate="firing", severity="ticket"}', value: 1}

  - name: the file with the users is broken for a minute, and later for good
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_users_failed', values: '0x8 1x3 0x20 1x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeUsersUnreadable", alertstate="firing", severity="ticket"}', value: 1}

  - name: a condition is paused for three minutes, and later two are stopped for ten
    interval: 15s
    input_series:
      - {series: 'kittiwake_slices{layer="matcher"}', values: '1x240'}
      - {series: 'kittiwake_conditions_stopped', values: '0x3 1x11 0x15 2x39 0x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 3m45s, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 14m
        exp_samples:
          - {labels: 'ALERTS{alertname="KittiwakeConditionsStopped", alertstate="firing", severity="ticket"}', value: 1}
      - {expr: 'ALERTS', eval_time: 19m, exp_samples: []}
