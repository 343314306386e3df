# Prometheus rules for the metrics of `redrive probe` and `redrive profile --metrics-file`. See docs/operating/monitoring.md.
groups:
  - name: redrive-probe
    rules:
      # One partition must stay in one window. A `for` clause would add up the short windows of a rolling restart.
      - alert: RedriveCoordinatorUnavailable
        expr: |
          count by (job, instance, cluster_id) (
            redrive_probe_available == 0 and redrive_probe_available offset 1m == 0
            unless max_over_time(redrive_probe_available[1m]) == 1
            unless redrive_probe_windows_total > redrive_probe_windows_total offset 1m
          )
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} of the probed coordinators have been unavailable for a minute"
          description: The cause is in redrive_probe_unavailable_seconds_total. If a load does not end, run redrive verify.

      - alert: RedriveCoordinatorWindowLong
        expr: max by (job, instance, cluster_id) (sum without (cause) (increase(redrive_probe_unavailable_seconds_total[10m]))) > 30
        labels:
          severity: warning
        annotations:
          summary: A coordinator was unavailable for over 30 s in the last 10 minutes
          description: If it was loading, run redrive profile before the next restart.

      - alert: RedriveProbeUnobserved
        expr: max by (job, instance, cluster_id) (rate(redrive_probe_unobserved_seconds_total[5m])) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The probe misses over half of the time
          description: It is throttled, starved of CPU or cannot log in, so it may miss an outage. See its warnings.

      - alert: RedriveWritesInDoubt
        expr: count by (job, instance, cluster_id) (min_over_time(redrive_probe_writes_in_doubt[10m]) == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} of the probed coordinators have no in-sync follower, and may be unable to write"
          description: Start the missing replicas. With DESCRIBE_CONFIGS on the topic, the probe checks min.insync.replicas.

      - alert: RedriveProbeWaiting
        expr: redrive_probe_waiting == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The probe has not reached its coordinators since it started
          description: The cluster is down, unreachable or unused, has too few brokers, or the login fails. See the probe's warnings.

      # node_exporter keeps serving the probe.prom of a probe that has ended, so the series alone proves nothing.
      - alert: RedriveProbeStopped
        expr: time() - max by (cluster_id) (max_over_time(redrive_probe_timestamp_seconds[1d])) > 180
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The probe has stopped reporting
          description: No outage of a coordinator is noticed until it runs again.

  - name: redrive-profile
    rules:
      # The value of --max-window, or 30 s.
      - record: redrive:profile_window_limit:seconds
        expr: redrive_profile_max_window_seconds or (redrive_profile_timestamp_seconds * 0 + 30)

      - alert: RedriveLoadWindowTooLong
        expr: redrive_profile_window_seconds > redrive:profile_window_limit:seconds
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The next load of {{ $labels.topic }} would take about {{ $value | humanizeDuration }}"
          description: Run redrive profile, and apply its first action before the next restart.

      # The last term keeps the first hours of a new series from being extrapolated.
      - alert: RedriveLoadWindowGrowing
        expr: |
          predict_linear(redrive_profile_window_seconds[7d], 7 * 86400) > redrive:profile_window_limit:seconds
          and redrive_profile_window_seconds <= redrive:profile_window_limit:seconds
          and redrive_profile_window_seconds offset 2d
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "The load window of {{ $labels.topic }} will exceed its limit within a week"
          description: Run redrive profile for the cause, such as a stalled cleaner or a growing number of ids.

      - alert: RedriveLoadMayFail
        expr: redrive_profile_estimate_valid == 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "Kafka may fail to load {{ $labels.topic }}"
          description: Do not restart a broker. Run redrive profile and redrive verify for the cause.

      # Twice the default of transaction.max.timeout.ms. Raise it if your brokers allow longer transactions.
      - alert: RedriveTransactionOpenTooLong
        expr: redrive_profile_oldest_open_transaction_age_seconds > 1800
        labels:
          severity: warning
        annotations:
          summary: "A transaction in {{ $labels.topic }} has been open for {{ $value | humanizeDuration }}"
          description: It holds back compaction and read_committed consumers. Run redrive find-hanging.

      # For an hourly schedule. The range also finds a file, or one of its two logs, that is gone.
      - alert: RedriveProfileStale
        expr: time() - max by (cluster_id, topic) (max_over_time(redrive_profile_timestamp_seconds[1d])) > 3 * 3600
        labels:
          severity: warning
        annotations:
          summary: "The profile of {{ $labels.topic }} is missing or over three hours old"
          description: The scheduled redrive profile fails or does not run, so its other alerts cannot fire.
