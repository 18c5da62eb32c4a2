# Prometheus alerting rules for Kittiwake.
# Each rule's comment explains its threshold, and its description gives the remedy.
# Severity `page` means that subscribers are affected, or soon will be. Severity `ticket` can wait for working hours.
groups:
  # These rules show the verdict of `kittiwake status`. The broker applies the thresholds. The later groups
  # watch single causes.
  - name: kittiwake-health
    rules:
      # The broker reports a stall only after a minute, or after 10 s if messages wait inside the broker itself.
      - alert: KittiwakeNotDelivering
        expr: kittiwake_health_faults{cause="stalled"} > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.name }} makes no progress"
          description: >-
            Its data wait, and are lost once its queue or outbox is full. `kittiwake status`, or for a link `kittiwake
            link status`, shows the error and the next step. Usually the destination or the network is down.
            For `broker latency`, a process or its disk is slow, and messages or many publishers wait.
      # The broker reports a loss for 15 minutes, or for a day if it was in an uplink or link.
      - alert: KittiwakeDataLost
        expr: kittiwake_health_faults{cause="lost"} > 0
        labels: {severity: ticket}
        annotations:
          summary: "data were dropped or set aside: {{ $labels.kind }} {{ $labels.name }}"
          description: >-
            `kittiwake status`, or for a link `kittiwake link status`, describes the loss and the next step. Dead
            letters and refused readings can be sent again once the cause is fixed.
      # The delay outlasts a start or a recovery, and leaves time to edit privacy rules.
      - alert: KittiwakeNeedsAttention
        expr: kittiwake_health_faults{cause="problem"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "a problem needs an operator: {{ $labels.kind }} {{ $labels.name }}"
          description: >-
            Examples are a paused sink, a full disk and invalid privacy rules. `kittiwake status`, or for a link
            `kittiwake link status`, shows the problem and the next step.
      # The delay outlasts a burst, and the 15 s for which the broker reports a limit after its end.
      - alert: KittiwakePublishersSlowed
        expr: kittiwake_slowed_by == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "publishers are slowed, and the limit is a {{ $labels.limit }}"
          description: >-
            Their messages wait at the devices and in the sockets, which the notification latency does not show.
            `kittiwake status` names the process, disk, network or subscriber. Add capacity, use a faster disk, repair
            the network, raise the subscriber's window, or make the one with the policy `block` read faster. If the
            limit is the pool, raise `flow.publish_pool_bytes`.
      # The delay outlasts a renewal that replaces a certificate and its key one after the other.
      - alert: KittiwakeFileUnusable
        expr: kittiwake_unusable_files > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the replacement of a crashed process could not use a configured file"
          description: >-
            `kittiwake status` names the file and the error. Usually a certificate was renewed without its key, or
            has expired. Repair the file before a process crashes; no restart is needed.
      # The delay outlasts a burst that fills a queue.
      - alert: KittiwakeNearLimit
        expr: kittiwake_limit_used_percent >= 80
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "connection point {{ $labels.slot }} uses {{ $value }} % of a limit"
          description: >-
            At 100 %, it refuses clients, retained messages or rule keys, or drops notifications. `kittiwake status`
            names the setting.
      # The threshold is that of the warning in `kittiwake status`. The delay is short, because a kill gives no notice.
      - alert: KittiwakeMemoryNearlyFull
        expr: kittiwake_memory_used_percent >= 80
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the machine or container of connection point {{ $labels.slot }} uses {{ $value }} % of its memory"
          description: >-
            At 100 %, the kernel kills a process or the whole container. Add memory, or lower durable.total_bytes,
            durable.session_bytes, folding.bytes and valid.bytes.

  - name: kittiwake-objectives
    rules:
      # The error budget of 1 % is being used ten times too fast, so a month's budget would last three days. The long
      # window ignores brief disturbances, and the short window ends the alert soon after its cause.
      - alert: KittiwakeDelayBudgetBurnsFast
        expr: >-
          cluster:kittiwake_notification_delay_late:ratio5m > 10 * 0.01
          and cluster:kittiwake_notification_delay_late:ratio1m > 10 * 0.01
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of notifications take more than 100 ms"
          description: >-
            The objective allows 1 %. On the Layers dashboard, look for a slice above 80 % utilisation or with a growing
            backlog, and scale its layer. `kittiwake autoscaler explain` shows why the autoscaler has not done so. Also
            check whether a scaling operation or a recovery happened at the same time.
      # The error budget is being used twice as fast as allowed, so a month's budget would last two weeks.
      - alert: KittiwakeDelayBudgetBurnsSlowly
        expr: >-
          cluster:kittiwake_notification_delay_late:ratio30m > 2 * 0.01
          and cluster:kittiwake_notification_delay_late:ratio5m > 2 * 0.01
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of notifications took more than 100 ms in the last half hour"
          description: >-
            The objective allows 1 %. Compare each layer's utilisation with the targets in the scaling policy. On the
            Layers dashboard, check whether the matching time has grown with the number of subscriptions.
      # The two rules above count from when a message is read. The threshold is the latency objective.
      - alert: KittiwakeSocketWaitHigh
        expr: kittiwake_socket_wait_seconds > 0.1 unless on (cluster) kittiwake_slowed_by == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "backlogs wait {{ $value | humanizeDuration }} in their sockets before they are read"
          description: >-
            The notification latency does not include this wait. A connection point is close to its capacity. `kittiwake
            top` shows the load; add capacity with `kittiwake scale`.
      # The threshold is five times the latency objective, because a subscription waits for two matchers during scaling.
      - alert: KittiwakeSubscribeSlow
        expr: cluster:kittiwake_subscribe_ack_seconds:p99_5m > 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "subscribing takes {{ $value | humanizeDuration }} (p99)"
          description: >-
            A subscribe request waits behind the queued work of every matcher involved. On the Layers dashboard, look
            for a matcher that has a backlog or was lost. Also look for clients that subscribe at a high rate.

  - name: kittiwake-load
    rules:
      # Each message is a batch of publications, and is normally acknowledged within 50 ms. A slice sends a few dozen
      # messages in that time, so a healthy link stays far below 500.
      - alert: KittiwakeBacklogGrowing
        expr: >-
          kittiwake_lane_backlog_messages > 500
          and deriv(kittiwake_lane_backlog_messages[2m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.layer }} {{ $labels.slot }} has a growing backlog of {{ $value }} messages for {{ $labels.to }}"
          description: >-
            The layer named in the label `to` cannot keep up. Backpressure prevents data loss, but latency rises. Scale
            that layer with `kittiwake scale`. If only one of its slices is busy, that slice's machine may be slow; try
            `kittiwake replace`.
      # Queueing latency rises steeply above 85 % utilisation. Scaling policies typically aim for 60 to 70 %.
      - alert: KittiwakeSliceBusy
        expr: layer_slot:kittiwake_useful:ratio1m{layer!="coordinator"} > 0.85
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.layer }} {{ $labels.slot }} is {{ $value | humanizePercentage }} busy"
          description: >-
            Scale the layer with `kittiwake scale`. Matchers that are busy with publications need copies
            (`matcher_copies`), and matchers that are busy with subscription changes need partitions (`matchers`). If
            more slices do not help, check the serial fraction on the Autoscaler dashboard.
      # Slices that share a process take turns on one core, so none of them reaches the 85 % of KittiwakeSliceBusy.
      - alert: KittiwakeSharedProcessBusy
        expr: >-
          sum by (cluster) (layer_slot:kittiwake_useful:ratio1m{layer!="coordinator"}) > 0.85
          and max by (cluster) (kittiwake_slice_processes) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The process that all slices share is {{ $value | humanizePercentage }} busy"
          description: >-
            The cluster has not split this process. Set `processes.placement` to `auto` or `separate`, and give the
            cluster at least two cores. `kittiwake transitions` shows whether a split was aborted.
      # The policy's own limits have blocked growth for 15 minutes. The factor 1.1 matches the policy's default
      # tolerance.
      - alert: KittiwakeWantsMoreSlices
        expr: >-
          max by (cluster, layer) (kittiwake_desired_replicas{trigger!="decision"})
          > 1.1 * max by (cluster, layer) (kittiwake_slices)
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "the autoscaler's triggers propose {{ $value | humanize }} of {{ $labels.layer }}, but the layer does not grow"
          description: >-
            `kittiwake autoscaler explain` shows what blocks the growth: max_replicas, the budget, a gate, a lack of
            free nodes, or the mode advise. Raise that limit, or accept the higher latency.
      # More than 1 in 1,000 notifications is dropped. Drops by latest_per_key are intended, and do not count.
      - alert: KittiwakeDropsNotifications
        expr: >-
          sum by (cluster) (reason:kittiwake_dropped:rate5m{reason!="latest_per_key"})
          > 0.001 * (cluster:kittiwake_delivered:rate1m + sum by (cluster) (reason:kittiwake_dropped:rate5m))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} notifications a second are dropped"
          description: >-
            Subscribers are too slow, and their policies drop notifications. The Clients dashboard shows the reasons.
            The reason `quota` means that durable sessions have exceeded their queue limits. Otherwise, find the slow
            clients in the console, and make them filter more, read faster or use the policy block.
      # A dead letter is a notification that a client never acknowledged, so even one deserves attention.
      - alert: KittiwakeDeadLetters
        expr: sum by (cluster) (increase(kittiwake_dead_letters_total[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} notifications went into the dead-letter file in 15 minutes"
          description: >-
            A client with a durable session repeatedly receives these notifications without acknowledging them, probably
            because it fails on their content, or a sink's destination has refused them. `kittiwake dead-letters list`
            shows them, and `kittiwake dead-letters resend` delivers them again.
      # Retries bridge a restart of the destination, which takes less than five minutes.
      - alert: KittiwakeSinkDown
        expr: kittiwake_sink_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The sink {{ $labels.sink }} has not been delivering for 5 minutes"
          description: >-
            `kittiwake sink list` shows the error. The sink's notifications are queued meanwhile. Without output.path,
            the oldest are dropped once the queue is full.
      # A sink is meant to deliver everything, so even one drop deserves attention.
      - alert: KittiwakeSinkDrops
        expr: increase(kittiwake_sink_notifications_total{outcome="dropped"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "The sink {{ $labels.sink }} has lost notifications"
          description: >-
            The sink fell further behind than its queue and the stored output reach. Set output.path, or raise
            durable.queue_messages or the output's retention.

  - name: kittiwake-failures
    rules:
      # Replacing a slice takes 0.05 to 4 s, and up to 25 s on a heavily overloaded machine (`bench.recovery`).
      - alert: KittiwakeSliceLost
        expr: max by (cluster, layer) (kittiwake_slices_lost) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} of {{ $labels.layer }} lost for a minute and not replaced"
          description: >-
            `kittiwake status` shows the lost slice and why its replacement cannot start. Usually a node has failed and
            the other nodes have no free cores (ray.cpus_per_role). Add a node, or scale in another layer.
      # Four recoveries in 15 minutes suggest a common cause. Each recovery pauses traffic for 0.1 to 4 s.
      - alert: KittiwakeSlicesDieAgainAndAgain
        expr: sum by (cluster) (increase(kittiwake_recoveries_total[15m])) > 3
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanize }} recoveries in 15 minutes"
          description: >-
            `kittiwake status --json` lists the recent recoveries. If the same slot fails each time, check its memory
            use on the Layers dashboard. If the same node is affected each time, check its kernel log for the
            out-of-memory killer.
      # One minute equals twelve scrapes. The slice may still be serving traffic.
      - alert: KittiwakeNotScraped
        expr: up{job="kittiwake"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            If KittiwakeSliceLost or KittiwakeGone is also firing, handle that alert first. Otherwise Prometheus cannot
            reach the endpoint: check metrics.host, the firewall, and the token in the scrape configuration.
      # A crashed coordinator normally restarts within seconds. The alert names the missing cluster for one hour; after
      # that, it fires only if Prometheus sees no cluster at all.
      - alert: KittiwakeGone
        expr: >-
          (count by (cluster) (max_over_time(kittiwake_slices[1h])) unless count by (cluster) (kittiwake_slices))
          or (absent(kittiwake_slices) unless on () count(max_over_time(kittiwake_slices[1h])))
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no coordinator is seen{{ with $labels.cluster }} of cluster {{ . }}{{ end }}"
          description: >-
            Without a coordinator, traffic continues but nothing is replaced or scaled. If `kittiwake status` does not
            answer, run `kittiwake up` with the same data directory. If it answers, check the targets page of Prometheus
            and the discovery file in the data directory.
      # A slice that crashes during a scaling step aborts that step. Three aborts in 15 minutes suggest a persistent
      # cause.
      - alert: KittiwakeTransitionsFail
        expr: sum by (cluster) (increase(kittiwake_transitions_total{result="aborted"}[15m])) > 2
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} view changes were aborted in 15 minutes"
          description: >-
            `kittiwake transitions` shows the reason for each abort. Either no node has capacity for a new process, or a
            slice is too busy to finish copying within transitions.prepare_timeout_ms. An abort loses no data.
      # A view change is committed or aborted within 30 s (transitions.prepare_timeout_ms), so even a long operation
      # completes several view changes per minute.
      - alert: KittiwakeTransitionStuck
        expr: >-
          min_over_time(kittiwake_transition_running[5m]) == 1
          and on (cluster) sum by (cluster) (increase(kittiwake_transitions_total[5m])) == 0
        labels: {severity: ticket}
        annotations:
          summary: "a view change has made no progress for 5 minutes"
          description: >-
            `kittiwake status` names the slices that have not answered. Before the commit, `kittiwake abort` cancels the
            change. After the commit, the change waits for every slice, so use `kittiwake replace` on a slice that
            hangs.
      # These counters must always add up exactly; see cluster/metrics/catalogue.py.
      - alert: KittiwakeBooksDoNotBalance
        expr: slot:kittiwake_publications_unaccounted:sum != 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "connection point {{ $labels.slot }} cannot account for {{ $value }} publications"
          description: >-
            Every accepted publication must be counted as matched, unmatched, rejected, repeated, abandoned or in
            flight. A difference is a bug in Kittiwake. Please report it with the output of `kittiwake status --json`.
      # Automatic renewal usually happens a month before expiry. One week leaves time for a manual renewal.
      - alert: KittiwakeCertificateExpires
        expr: min by (cluster) (kittiwake_certificate_expires_seconds) < 7 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of the client port expires in {{ $value | humanizeDuration }}"
          description: >-
            Clients cannot connect after the certificate expires. Replace the files named in client_port.tls on every
            machine that runs a connection point. The broker loads the new files within a minute, without disconnecting
            clients.
      # Many revocation lists are valid for only a week.
      - alert: KittiwakeClientTrustExpires
        expr: min by (cluster) (kittiwake_client_trust_expires_seconds) < 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "an authority of the clients, or its revocation list, expires in {{ $value | humanizeDuration }}"
          description: >-
            None of that authority's clients can connect afterwards. Replace tls.client_crl or tls.client_ca on every
            machine that runs a connection point. The broker loads the new files within seconds.
      # One week leaves time to get a new certificate.
      - alert: KittiwakeLoginFileExpires
        expr: min by (cluster) (kittiwake_login_files_expire_seconds) < 7 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "a certificate on which logins depend expires in {{ $value | humanizeDuration }}"
          description: >-
            Afterwards, the users of the hook, the web server or the NGSI server cannot log in. Renew hook.ca, web.ca,
            web.tls or ngsi.tls; `kittiwake status` names the file. The new file is loaded without a restart.
      # One week leaves time to copy new files to every machine.
      - alert: KittiwakeLanesCertificateExpires
        expr: min by (cluster) (kittiwake_lanes_certificate_expires_seconds) < 7 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the certificate for the connections between machines expires in {{ $value | humanizeDuration }}"
          description: >-
            Processes on different machines cannot reconnect after the certificate expires. Replace the files named in
            lanes.tls on every machine. New connections use the new files without a restart.
      # The delay ignores errors during editing. A lasting error means that users who should be locked out still have
      # access.
      - alert: KittiwakeUsersUnreadable
        expr: max by (cluster) (kittiwake_users_failed) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the users file is invalid"
          description: >-
            The broker keeps using the last valid version of the users file, and cannot restart with the current
            version. `kittiwake status` shows the line and the error.
      # A stopped condition raises no alarms, so one is enough to alert. The delay leaves time to finish editing users
      # and roles.
      - alert: KittiwakeConditionsStopped
        expr: max by (cluster) (kittiwake_conditions_stopped) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} conditions have failed or are paused"
          description: >-
            Subscribers of these conditions receive no results. `kittiwake condition list` shows the reason. For a
            paused condition, enable its definer or restore the role's define permission. For a failed condition,
            simplify the rule or raise the exceeded limit, and define it again.

  - name: kittiwake-disk
    rules:
      # The output writer stops shortly before the disk is full.
      - alert: KittiwakeOutputDiskFull
        expr: max by (cluster, slot) (kittiwake_output_disk_full) == 1
        labels: {severity: page}
        annotations:
          summary: "exit point {{ $labels.slot }} has no disk space for the matched output"
          description: >-
            New rows are not written, and publishers that use ack="stored" get OverloadedError. Free space on the disk
            of the output, or shorten its retention. With a store, no rows are dropped: publishers wait until object
            storage is available again. Publishers also wait for the rows that a sink needs.
      # Writers start to wait at the first write that fails for lack of space.
      - alert: KittiwakeDiskFull
        expr: max by (cluster) (kittiwake_disk_full) == 1
        labels: {severity: page}
        annotations:
          summary: "the disk of the data directory is full"
          description: >-
            Durable sessions, retained messages and their publishers are waiting, as are scaling and recovery. No
            acknowledged data is lost, and work resumes when you free some space. `kittiwake status` names the waiting
            processes.
      # The gauge rises only when a write has taken 30 s.
      - alert: KittiwakeDiskHung
        expr: max by (cluster) (kittiwake_disk_hung) == 1
        labels: {severity: page}
        annotations:
          summary: "a disk does not respond"
          description: >-
            Whatever must be stored is waiting, and resumes when the disk responds. `kittiwake status` names the waiting
            processes. Check the disk, its mount and the kernel's log.
      # A failover of the database takes about half a minute, and needs no operator.
      - alert: KittiwakeStoreUnavailable
        expr: max by (cluster) (kittiwake_store_unavailable) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "PostgreSQL is unreachable, full or read-only"
          description: >-
            Durable sessions, retained messages, the matched output and their publishers are waiting, as are scaling
            and recovery. No acknowledged data is lost, and work resumes when the database returns. `kittiwake status`
            names the waiting processes, and their log gives the error.
      # A single failed write is retried. More than one failure per minute for five minutes suggests a broken disk or
      # mount.
      - alert: KittiwakeOutputFails
        expr: sum by (cluster, slot) (rate(kittiwake_output_errors_total[5m])) > 1 / 60
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "exit point {{ $labels.slot }} cannot write its output"
          description: >-
            The exit point keeps the rows and retries the failed writes. Its log contains the error. Check the mount,
            its permissions and its quota, or the object storage.
      # By default, each connection point stores up to 1 GiB (durable.total_bytes), and then drops the oldest
      # notifications of the largest queues.
      - alert: KittiwakeDurableSessionsNearQuota
        expr: sum by (cluster, slot) (kittiwake_durable_bytes) > 0.8 * 1024 * 1024 * 1024
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "durable sessions of connection point {{ $labels.slot }} store {{ $value | humanize1024 }}B"
          description: >-
            Notifications are piling up for offline clients. Reconnect the clients, lower durable.expires_s_max, or
            raise durable.total_bytes. If you change that limit from 1 GiB, also change this rule.

  - name: kittiwake-access
    rules:
      # Devices reconnect within a minute or two after a restart. Fewer than ten clients vary too much to compare. The
      # alert ends when the loss is an hour old.
      - alert: KittiwakeMqttClientsLost
        expr: >-
          sum by (cluster) (kittiwake_mqtt_connections) < 0.5 * sum by (cluster) (kittiwake_mqtt_connections offset 1h)
          and sum by (cluster) (kittiwake_mqtt_connections offset 1h) >= 10
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "only {{ $value }} MQTT clients are connected, less than half as many as an hour ago"
          description: >-
            Look for failed logins on the dashboard Devices and access. If there are none, the devices do not reach the
            broker: check the network, the load balancer and the certificate.
      # A tenth of all publications is more than a few broken devices. Remove this rule if your devices send opaque
      # payloads on purpose.
      - alert: KittiwakeMqttPayloadsUnread
        expr: >-
          sum by (cluster) (rate(kittiwake_payloads_unread_total[5m]))
          / (sum by (cluster) (rate(kittiwake_publications_accepted_total[5m])) > 0) > 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of publications are MQTT payloads without attributes"
          description: >-
            Content filters and rules cannot match these messages. The console's Payloads screen shows samples. Correct
            the devices, or add a payload rule for their format.
      # A person who mistypes a password stays below three failures a minute. A device that retries does not.
      - alert: KittiwakeLoginsFail
        expr: 60 * sum by (cluster, outcome) (rate(kittiwake_logins_total{outcome!~"accepted|unavailable"}[5m])) > 3
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} logins a minute fail ({{ $labels.outcome }})"
          description: >-
            The broker's log has the addresses. Either devices have wrong or expired credentials, or somebody is
            guessing passwords. `too_many` means that a limit on logins or connections was reached.
      # While the directory is unavailable, its users cannot log in. The delay outlasts the window of a single failure.
      - alert: KittiwakeLoginsUnavailable
        expr: sum by (cluster) (rate(kittiwake_logins_total{outcome="unavailable"}[2m])) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "logins fail because the user directory does not respond"
          description: >-
            Connected clients are not affected, but new logins are refused. Check the service that verifies logins,
            which the users file names. The broker's log contains the error.
      # MQTT 3.1.1 cannot report a denied publication, so a device can lose its readings unnoticed. The delay ignores
      # single attempts.
      - alert: KittiwakeActionsDenied
        expr: sum by (cluster, reason) (rate(kittiwake_refused_total[5m])) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "roles have been denying actions ({{ $labels.reason }}) for 15 minutes"
          description: >-
            The broker's log names the clients and the reasons. `kittiwake user check` shows what a user may publish and
            receive. Correct the client or its role.
      # The value is the average number of throttled clients. Short bursts are what the limits are for.
      - alert: KittiwakeClientsThrottled
        expr: sum by (cluster, limit) (rate(kittiwake_throttled_seconds_total[5m])) > 0.5
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} clients are throttled on average ({{ $labels.limit }})"
          description: >-
            With `publish`, clients send faster than their role allows, and their readings arrive late. With `filters`,
            clients submit expensive filters too often. Slow the clients down, or raise the role's limit.

  - name: kittiwake-rules
    rules:
      # A few late or incomplete readings are normal. A tenth suggests a wrong attribute name or a wrong clock.
      - alert: KittiwakeRulesSkipReadings
        expr: >-
          sum by (cluster, reason) (rate(kittiwake_rule_skipped_total{reason!~"cleared|no_reading|private|full"}[5m]))
          > on (cluster) group_left 0.1 * sum by (cluster) (rate(kittiwake_folded_total[5m]))
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "rules skip {{ $value | humanize }} readings a second ({{ $labels.reason }})"
          description: >-
            A skipped reading cannot raise an alarm. For no_key, no_time and no_value, compare the rule's attribute
            names with the readings. For late and future, check the clocks of the devices.
      # A device whose key does not fit is not watched at all, so one skipped reading is enough.
      - alert: KittiwakeRulesFull
        expr: sum by (cluster) (increase(kittiwake_rule_skipped_total{reason="full"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "a rule has no capacity for new keys"
          description: >-
            The rule ignores the readings of new devices. Check that its `per` attribute identifies a device rather than
            a single reading, or raise the limits in the configuration's section `folding`.
      # A sink that is down has its own alert. The delay leaves time to catch up after an outage.
      - alert: KittiwakeSinkLags
        expr: kittiwake_sink_lag_seconds > 300 and kittiwake_sink_up == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The sink {{ $labels.sink }} is {{ $value | humanizeDuration }} behind"
          description: >-
            The sink delivers, but its destination accepts notifications more slowly than they arrive. Narrow the sink's
            filter, or speed up the destination. `kittiwake sink list` shows the progress.
      # The age also rises while a group has no member. The delay leaves time to catch up after a deployment.
      - alert: KittiwakeGroupLags
        expr: kittiwake_group_backlog_age_seconds > 300
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The worker group {{ $labels.group }} is {{ $value | humanizeDuration }} behind"
          description: >-
            The group has no member, too few, or one that is stuck. `kittiwake status` shows its members and its
            backlog. A queue without a member drops its oldest notifications at the quota, and finally expires.

  - name: kittiwake-pipeline
    rules:
      # A restart, with the start of Spark, takes less than five minutes.
      - alert: KittiwakePipelineDown
        expr: kittiwake_pipeline_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The pipeline has not been running for 5 minutes"
          description: >-
            `kittiwake pipeline status` shows the error, such as a missing Java or an unreachable Spark cluster. The
            readings wait in the matched output until its retention deletes them.
      # A step is one Spark job on a bounded number of rows. The process restarts itself after 15 minutes.
      - alert: KittiwakePipelineHangs
        expr: kittiwake_pipeline_quiet_seconds > 600 and kittiwake_pipeline_up == 1
        labels: {severity: ticket}
        annotations:
          summary: "The pipeline has not finished a step for {{ $value | humanizeDuration }}"
          description: >-
            `kittiwake pipeline status` shows the step. Usually the Spark cluster has no free executor, or the storage
            of the tables does not answer.
      # The delay leaves time to catch up after an outage or a rebuild.
      - alert: KittiwakePipelineLags
        expr: >-
          kittiwake_pipeline_lag_seconds > 300 or kittiwake_pipeline_aggregates_lag_seconds > 300
          or kittiwake_pipeline_export_lag_seconds > 300
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The table {{ $labels.table }} is {{ $value | humanizeDuration }} behind"
          description: >-
            `kittiwake pipeline status` shows which step is behind, and its error. If there is no error, give Spark more
            cores, or narrow the table's filter.
      # Six hours leave time to react. A table that keeps up is not in danger, however short the retention.
      - alert: KittiwakePipelineOvertakenSoon
        expr: kittiwake_pipeline_overtaken_in_seconds < 21600 and kittiwake_pipeline_lag_seconds > 300
        labels: {severity: page}
        annotations:
          summary: "Retention deletes unread rows of the table {{ $labels.table }} in {{ $value | humanizeDuration }}"
          description: >-
            These rows will never reach the table. Repair the pipeline, whose error `kittiwake pipeline status` shows,
            or raise the retention in the configuration's section `output`.
      # Only an attribute's first rescued value is news: many devices send "unavailable" every day.
      - alert: KittiwakePipelineRescues
        expr: increase(kittiwake_pipeline_rescued_attributes_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Values of another attribute do not fit their column in the table {{ $labels.table }}"
          description: >-
            They are in the column `_rescued`, and `kittiwake pipeline status` names the attribute. Correct the device,
            or declare the type in the table's `columns` and run `kittiwake pipeline rebuild`.
      # Expectations exist to reject a few rows. More than one in ten points to a broken device or expectation.
      - alert: KittiwakePipelineRejects
        # The count falls when rows are deleted, which `increase` takes for a restart from zero.
        expr: >-
          9 * increase(kittiwake_pipeline_rejected_total[15m]) > increase(kittiwake_pipeline_rows_total[15m])
          unless resets(kittiwake_pipeline_rejected_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "More than 10 % of the rows for the table {{ $labels.table }} fail an expectation"
          description: >-
            The table of the same name with the suffix `_rejected` has these rows, and the expectation that each has
            failed. Correct the device, or correct `expect` and run `kittiwake pipeline rebuild`.

  - name: kittiwake-edges
    rules:
      # The outbox bridges short outages, which are normal on a mobile network.
      - alert: KittiwakeUplinkDown
        expr: kittiwake_uplink_connected == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "the uplink of {{ $labels.cluster }} ({{ $labels.direction }}) has been disconnected for 15 minutes"
          description: >-
            Readings wait in the outbox, and are sent when the connection returns. `kittiwake edge status` or `kittiwake
            link status` shows the error, and when the outbox will be full.
      # The remaining fifth leaves some time before readings are dropped.
      - alert: KittiwakeOutboxNearlyFull
        expr: kittiwake_outbox_bytes / kittiwake_outbox_limit_bytes > 0.8
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "the outbox of {{ $labels.cluster }} is {{ $value | humanizePercentage }} full"
          description: >-
            A full outbox drops readings. Restore the connection to the destination, or raise outbox.bytes. If the
            uplink is connected, it is slower than the readings arrive.
      # An uplink is meant to deliver every wanted reading. Drops of expired and unwanted readings are intended,
      # as are those of summaries whose report was removed or restarted.
      - alert: KittiwakeOutboxDrops
        expr: increase(kittiwake_outbox_dropped_total{reason!~"expired|full_unwanted|superseded_summary"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "the outbox of {{ $labels.cluster }} has lost readings ({{ $labels.reason }})"
          description: >-
            `kittiwake edge status` or `kittiwake link status` describes the last loss. For the reason `full`, raise
            outbox.bytes, and for `age`, raise outbox.age.
      # Neither problems nor refused readings go away without an operator. The delay leaves time to edit privacy rules.
      - alert: KittiwakeUplinkNeedsAttention
        expr: kittiwake_uplink_problems + kittiwake_outbox_refused_readings > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the uplink of {{ $labels.cluster }} ({{ $labels.direction }}) has problems or refused readings"
          description: >-
            `kittiwake edge status` lists the problems, and `kittiwake edge refused` the refused readings with their
            reasons. Fix the cause, and send them again with --retry. `kittiwake link` has the same commands.
