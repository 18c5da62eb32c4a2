# Alerts for Prometheus: when somebody should look.
# Each rule's comment says where its threshold comes from, its description what to do.
# severity: `page` for what subscribers feel or soon will, `ticket` for what can wait for the morning.
groups:
  - name: kittiwake-objectives
    rules:
      # Ten times the budget of 1 %: used up at this pace, a month's budget lasts three days. Two windows: the long one
      # so that a short disturbance does not page, the short one so that the alert ends soon after its cause.
      - alert: KittiwakeDelayBudgetBurnsFast
        expr: >-
          cluster:kittiwake_notification_delay_late:ratio5m > 10 * 0.01
          and cluster:kittiwake_notification_delay_late:ratio1m > 10 * 0.01
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of notifications take more than 100 ms"
          description: >-
            The budget is 1 %. Look at the board Kittiwake / Layers: a slice above 80 % of its time in use or a lane
            whose backlog grows is the bottleneck; `kittiwake scale` that layer, or see `kittiwake autoscaler explain`
            for why the autoscaler does not. If nothing is busy, look at Kittiwake / Transitions for a view change that
            coincides.
      # Twice the budget for half an hour: a month's budget in two weeks.
      - alert: KittiwakeDelayBudgetBurnsSlowly
        expr: >-
          cluster:kittiwake_notification_delay_late:ratio30m > 2 * 0.01
          and cluster:kittiwake_notification_delay_late:ratio5m > 2 * 0.01
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of notifications took more than 100 ms in the last half hour"
          description: >-
            The budget is 1 %. As KittiwakeDelayBudgetBurnsFast, with more time: compare the layers' time in use with the
            policy's targets, and whether matching has become slower (Kittiwake / Layers, match time) because there
            are more subscriptions than the policy was made for.
      # 500 ms is five times the objective for notifications: during a view change a subscription waits for two matchers.
      - alert: KittiwakeSubscribeSlow
        expr: cluster:kittiwake_subscribe_ack_seconds:p99_5m > 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "subscribing takes {{ $value | humanizeDuration }} (p99)"
          description: >-
            Subscriptions are put into effect by every matcher concerned, behind what already waits for it. Look for a
            matcher with a backlog (Kittiwake / Layers), for one that was lost, and for clients that subscribe at a
            high rate.

  - name: kittiwake-load
    rules:
      # A message holds a batch of publications, all that had come in one turn. What only passes through is confirmed within
      # 50 ms, in which a slice has some tens of turns: no healthy lane holds as many.
      - alert: KittiwakeBacklogGrowing
        expr: >-
          kittiwake_lane_backlog_messages > 500
          and deriv(kittiwake_lane_backlog_messages[2m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.layer }} {{ $labels.slot }} has {{ $value }} messages waiting for {{ $labels.to }}, and more come"
          description: >-
            The layer named by `to` takes less than it is sent. Publishers are slowed down by credit, so nothing is lost,
            but delays grow. `kittiwake scale` the layer named by `to`. If one of its slices alone is busy, `kittiwake
            replace` it: its machine may be slow.
      # Above 85 % queueing makes delays grow without a bound in sight; policies aim at 60 to 70 %.
      - alert: KittiwakeSliceBusy
        expr: layer_slot:kittiwake_useful:ratio1m{layer!="coordinator"} > 0.85
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.layer }} {{ $labels.slot }} works {{ $value | humanizePercentage }} of its time"
          description: >-
            `kittiwake scale` the layer. Matchers that are busy with publications need copies (`matcher_copies`), and
            those that are busy with subscription changes need partitions (`matchers`). If more slices do not help, see
            the serial fraction on the board Kittiwake / Autoscaler.
      # For a quarter of an hour the policy's own limits (max_replicas, budget, gates) have prevented growth. Proposals are
      # fractions, and a policy's tolerance ignores those up to a tenth above the present size.
      - alert: KittiwakeWantsMoreSlices
        expr: >-
          max by (cluster, layer) (kittiwake_desired_replicas{trigger!="decision"})
          > 1.1 * max by (cluster, layer) (kittiwake_slices)
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "the autoscaler's triggers propose {{ $value | humanize }} of {{ $labels.layer }}, but the layer does not grow"
          description: >-
            `kittiwake autoscaler explain` says which limit prevents it: max_replicas, the budget, a gate, no room on
            the nodes, or mode: advise. Raise the limit or accept the delay.
      # One in a thousand. Values replaced under latest_per_key do not count, as the subscriber asked for that.
      - alert: KittiwakeDropsNotifications
        expr: >-
          sum by (cluster) (reason:kittiwake_dropped:rate5m{reason!="latest_per_key"})
          > 0.001 * (cluster:kittiwake_delivered:rate1m + sum by (cluster) (reason:kittiwake_dropped:rate5m))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} notifications a second are dropped"
          description: >-
            Subscribers do not keep up, and the policy of their subscriptions says to drop (Kittiwake / Clients has the
            reasons). `quota`: more waits for durable sessions than durable.queue_bytes allows; their clients are away too long or
            too slow. Otherwise `kittiwake status -v` has the connection point; ask its clients to filter more, read faster,
            or choose policy block.
      # Each of them was delivered as often as allowed and never acknowledged, so a single one is worth a look.
      - alert: KittiwakeDeadLetters
        expr: sum by (cluster) (increase(kittiwake_dead_letters_total[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} notifications went into the dead-letter file in 15 minutes"
          description: >-
            A client of a durable session receives them and does not acknowledge them: it probably fails on their
            content. The file lies in the data directory of the connection point.

  - name: kittiwake-failures
    rules:
      # A replacement takes 0.05 to 4 s, and up to 25 s on a machine with five times its load (`bench.recovery`).
      - alert: KittiwakeSliceLost
        expr: max by (cluster, layer) (kittiwake_slices_lost) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} of {{ $labels.layer }} lost for a minute and not replaced"
          description: >-
            `kittiwake status` says which slot, what is waited for, and why a process cannot be placed: most often a node is
            gone and the others have no room (ray.cpus_per_role). Add a node, or scale another layer in.
      # Four in a quarter of an hour have a common cause; each stops the cluster for some 0.1 to 4 s.
      - alert: KittiwakeSlicesDieAgainAndAgain
        expr: sum by (cluster) (increase(kittiwake_recoveries_total[15m])) > 3
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanize }} recoveries in 15 minutes"
          description: >-
            `kittiwake status --json` lists the last recoveries and whom they replaced. The same slot each time: what it
            holds kills it (memory: Kittiwake / Layers). The same node: look there for the kernel's out-of-memory killer.
      # A minute is twelve scrapes. The slice may well serve; only its metrics are missing.
      - alert: KittiwakeNotScraped
        expr: up{job="kittiwake"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            If KittiwakeSliceLost or KittiwakeGone is there too, see those. Otherwise the endpoint cannot be reached from here:
            its address (metrics.host), a firewall, or a token that is not the one in the scrape configuration.
      # The coordinator is started anew within seconds. For an hour the alert names the cluster that is missing; after that,
      # and where there never was one, it says that there is none at all.
      - alert: KittiwakeGone
        expr: >-
          (count by (cluster) (max_over_time(kittiwake_slices[1h])) unless count by (cluster) (kittiwake_slices))
          or (absent(kittiwake_slices) unless on () count(max_over_time(kittiwake_slices[1h])))
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no coordinator is seen{{ with $labels.cluster }} of cluster {{ . }}{{ end }}"
          description: >-
            Data flows on without it, but nothing is replaced or scaled. Does `kittiwake up` still run, and does `kittiwake
            status` answer? `kittiwake up` with the same data directory goes on from where it was. If it answers, Prometheus
            does not find it: see the targets page of Prometheus, and the discovery file in the data directory.
      # A slice that dies during a view change aborts it. Three aborts in a quarter of an hour have another, lasting cause.
      - alert: KittiwakeTransitionsFail
        expr: sum by (cluster) (increase(kittiwake_transitions_total{result="aborted"}[15m])) > 2
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} view changes were given up in 15 minutes"
          description: >-
            `kittiwake transitions` has the reason of each. No room for a new process: see its nodes. A timeout before the
            decision (transitions.prepare_timeout_ms): a slice is too busy to copy. Nothing is lost by an abort.
      # A view change is decided or given up within 30 s (transitions.prepare_timeout_ms); an operation of many waves ends
      # some each minute.
      - alert: KittiwakeTransitionStuck
        expr: >-
          min_over_time(kittiwake_transition_running[5m]) == 1
          and on (cluster) sum by (cluster) (increase(kittiwake_transitions_total[5m])) == 0
        labels: {severity: ticket}
        annotations:
          summary: "a view change has made no progress for 5 minutes"
          description: >-
            `kittiwake status` names the slices that have not answered. After the decision a change waits for all of them:
            `kittiwake replace` one that hangs. Before it, `kittiwake abort` ends it.
      # Equal, always and exactly: see the head of cluster/metrics/catalogue.py.
      - alert: KittiwakeBooksDoNotBalance
        expr: slot:kittiwake_publications_unaccounted:sum != 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "connection point {{ $labels.slot }} cannot account for {{ $value }} publications"
          description: >-
            What was accepted must be matched, unmatched, rejected, repeated, abandoned or in flight. This is a mistake in
            Kittiwake: please report it with the output of `kittiwake status --json`.
      # Authorities that renew by themselves do so a month before the end; a week is left for whoever does it by hand.
      - alert: KittiwakeCertificateExpires
        expr: min by (cluster) (kittiwake_certificate_expires_seconds) < 7 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of the client port expires in {{ $value | humanizeDuration }}"
          description: >-
            After that no client connects any more. Put a new certificate and its key in the place of the files that
            client_port.tls names, on each machine with connection points. They take effect within a minute, and clients
            that are connected stay so.
      # An editor may save a file twice in a minute; a mistake that stays keeps in whoever was to be locked out.
      - alert: KittiwakeUsersUnreadable
        expr: max by (cluster) (kittiwake_users_failed) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the file with the users has a mistake"
          description: >-
            Changes of users and roles are not in force: the users are those of the last version that could be read, and
            the cluster does not start again with this one. `kittiwake status` names the line and the mistake.
      # A stopped condition raises no alarms, so one is enough. Five minutes leave time to finish a change of users and roles.
      - alert: KittiwakeConditionsStopped
        expr: max by (cluster) (kittiwake_conditions_stopped) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} conditions have failed or are paused"
          description: >-
            Their subscribers get no results. `kittiwake condition list` has the state and the reason. Paused: enable the
            user who defined it, or let its role define again. Failed: make the rule smaller or raise the limit that the
            reason names, and define it again. `kittiwake condition remove` one that is no longer needed.

  - name: kittiwake-disk
    rules:
      # Writers stop before the disk is full.
      - alert: KittiwakeOutputDiskFull
        expr: max by (cluster, slot) (kittiwake_output_disk_full) == 1
        labels: {severity: page}
        annotations:
          summary: "exit point {{ $labels.slot }} has no room for matched output"
          description: >-
            Publishers that wait for ack="stored" are held up. Make room on the disk of the output's directory, or shorten
            the retention.
      # Writers wait from the first write that does not fit.
      - alert: KittiwakeDiskFull
        expr: max by (cluster) (kittiwake_disk_full) == 1
        labels: {severity: page}
        annotations:
          summary: "the disk of the data directory is full"
          description: >-
            Durable sessions, valid publications and their publishers wait, and so do scaling and recovery. Nothing that
            was acknowledged is lost. Free some space, and they go on. `kittiwake status` names the processes that wait.
      # One failed write is tried again; more than one a minute for five minutes is a disk or a mount that is broken.
      - alert: KittiwakeOutputFails
        expr: sum by (cluster, slot) (rate(kittiwake_output_errors_total[5m])) > 1 / 60
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "exit point {{ $labels.slot }} cannot write its output"
          description: >-
            Writes fail and are tried again; rows wait in memory meanwhile. The exit point's log has the system's error.
            Check the mount, its permissions, and its quota.
      # durable.total_bytes is 512 MiB by default, for each connection point; beyond it the oldest notifications are dropped.
      - alert: KittiwakeDurableSessionsNearQuota
        expr: sum by (cluster, slot) (kittiwake_durable_bytes) > 0.8 * 512 * 1024 * 1024
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "durable sessions of connection point {{ $labels.slot }} store {{ $value | humanize1024 }}B"
          description: >-
            The limit is durable.total_bytes (with another one than 512 MiB, change this rule). Clients are away and
            notifications pile up: bring them back, lower durable.expires_s_max, or raise the limit if the disk has room.
