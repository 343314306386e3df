# Prometheus rules for the metrics of `redrive probe` and `redrive profile --metrics-file`. See docs/operating/monitoring.md.
groups:
  - name: redrive-probe
    rules:
      - alert: RedriveCoordinatorUnavailable
        expr: count by (job, instance) (redrive_probe_available == 0)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} of the probed coordinators have not answered for a minute"
          description: The cause is in redrive_probe_unavailable_seconds_total. If a load does not end, run redrive verify.

      - alert: RedriveCoordinatorWindowLong
        expr: max by (job, instance) (sum without (cause) (increase(redrive_probe_unavailable_seconds_total[10m]))) > 30
        labels:
          severity: warning
        annotations:
          summary: A coordinator was unavailable for over 30 s in the last 10 minutes
          description: If it was loading, run redrive profile before the next restart.

      - alert: RedriveProbeUnobserved
        expr: max by (job, instance) (rate(redrive_probe_unobserved_seconds_total[5m])) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The probe misses over half of the time
          description: It is throttled, starved of CPU or cannot log in, so it may miss an outage. See its warnings.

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
        expr: time() - max_over_time(redrive_profile_timestamp_seconds[1d]) > 3 * 3600
        labels:
          severity: warning
        annotations:
          summary: "The profile of {{ $labels.topic }} is missing or over three hours old"
          description: The scheduled redrive profile fails or does not run, so its other alerts cannot fire.
