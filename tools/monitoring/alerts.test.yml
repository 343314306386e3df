# Unit tests of alerts.yml: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: an outage of partitions or named groups fires once after a minute, and a short one does not
    interval: 1m
    input_series:
      - series: 'redrive_probe_available{job="redrive",instance="a",partition="0"}'
        values: 1 0 1 1 0 0 0 1
      - series: 'redrive_probe_available{job="redrive",instance="a",group="g"}'
        values: 1 1 1 1 0 0 0 1
    alert_rule_test:
      - {eval_time: 1m, alertname: RedriveCoordinatorUnavailable}
      - {eval_time: 2m, alertname: RedriveCoordinatorUnavailable}
      - eval_time: 5m
        alertname: RedriveCoordinatorUnavailable
        exp_alerts:
          - exp_labels: {severity: critical, job: redrive, instance: a}
            exp_annotations:
              summary: 2 of the probed coordinators have been unavailable for a minute
              description: The cause is in redrive_probe_unavailable_seconds_total. If a load does not end, run redrive verify.
      - {eval_time: 7m, alertname: RedriveCoordinatorUnavailable}

  - name: the short windows of a rolling restart do not add up, on several partitions or on one
    interval: 1m
    input_series:
      - series: 'redrive_probe_available{cluster_id="c",partition="0"}'
        values: 1 0 1 1 0 0 1
      - series: 'redrive_probe_windows_total{cluster_id="c",partition="0"}'
        values: 0 1 1 1 2 3 3
      - series: 'redrive_probe_available{cluster_id="c",partition="1"}'
        values: 1 1 0 1 1 1 1
    alert_rule_test:
      - {eval_time: 2m, alertname: RedriveCoordinatorUnavailable}
      - {eval_time: 5m, alertname: RedriveCoordinatorUnavailable}

  - name: of two clusters in one node_exporter, the one with the outage is named
    interval: 1m
    input_series:
      - series: 'redrive_probe_available{instance="a",cluster_id="first",partition="0"}'
        values: 1 1 1
      - series: 'redrive_probe_available{instance="a",cluster_id="second",partition="0"}'
        values: 1 0 0
      - series: 'redrive_probe_windows_total{instance="a",cluster_id="second",partition="0"}'
        values: 0 1 1
    alert_rule_test:
      - eval_time: 2m
        alertname: RedriveCoordinatorUnavailable
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, cluster_id: second}
            exp_annotations:
              summary: 1 of the probed coordinators have been unavailable for a minute
              description: The cause is in redrive_probe_unavailable_seconds_total. If a load does not end, run redrive verify.

  - name: a lone leader fires after a quarter of an hour, and not during a restart
    interval: 1m
    input_series:
      - series: 'redrive_probe_writes_in_doubt{cluster_id="c",partition="0"}'
        values: 0 1x8 0 1x20
    alert_rule_test:
      - {eval_time: 9m, alertname: RedriveWritesInDoubt}
      - eval_time: 28m
        alertname: RedriveWritesInDoubt
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c}
            exp_annotations:
              summary: 1 of the probed coordinators have no in-sync follower, and may be unable to write
              description: Start the missing replicas. With DESCRIBE_CONFIGS on the topic, the probe checks min.insync.replicas.

  - name: a probe that never reaches its cluster fires
    interval: 1m
    input_series:
      - series: 'redrive_probe_waiting{bootstrap_server="kafka-1:9092"}'
        values: 1x6 stale
    alert_rule_test:
      - {eval_time: 3m, alertname: RedriveProbeWaiting}
      - eval_time: 6m
        alertname: RedriveProbeWaiting
        exp_alerts:
          - exp_labels: {severity: critical, bootstrap_server: "kafka-1:9092"}
            exp_annotations:
              summary: The probe has not reached its coordinators since it started
              description: The cluster is down, unreachable or unused, has too few brokers, or the login fails. See the probe's warnings.
      - {eval_time: 8m, alertname: RedriveProbeWaiting}

  - name: the causes of one partition add up, and partitions do not
    interval: 1m
    input_series:
      - series: 'redrive_probe_unavailable_seconds_total{job="redrive",instance="a",partition="0",cause="DISCONNECTED"}'
        values: 0x10 20x20
      - series: 'redrive_probe_unavailable_seconds_total{job="redrive",instance="a",partition="1",cause="DISCONNECTED"}'
        values: 0x10 20x20
      - series: 'redrive_probe_unavailable_seconds_total{job="redrive",instance="a",partition="0",cause="NOT_COORDINATOR"}'
        values: 0x14 20x16
    alert_rule_test:
      - {eval_time: 13m, alertname: RedriveCoordinatorWindowLong}
      - eval_time: 16m
        alertname: RedriveCoordinatorWindowLong
        exp_alerts:
          - exp_labels: {severity: warning, job: redrive, instance: a}
            exp_annotations:
              summary: A coordinator was unavailable for over 30 s in the last 10 minutes
              description: If it was loading, run redrive profile before the next restart.
      - {eval_time: 30m, alertname: RedriveCoordinatorWindowLong}

  - name: a probe that observes nothing fires, and short pauses do not
    interval: 1m
    input_series:
      - series: 'redrive_probe_unobserved_seconds_total{job="redrive",instance="a",partition="0"}'
        values: 0+2x15 90+60x15
    alert_rule_test:
      - {eval_time: 15m, alertname: RedriveProbeUnobserved}
      - eval_time: 28m
        alertname: RedriveProbeUnobserved
        exp_alerts:
          - exp_labels: {severity: warning, job: redrive, instance: a}
            exp_annotations:
              summary: The probe misses over half of the time
              description: It is throttled, starved of CPU or cannot log in, so it may miss an outage. See its warnings.

  - name: a probe whose file stops changing fires
    interval: 1m
    input_series:
      - series: 'redrive_probe_timestamp_seconds{cluster_id="c",instance="a"}'
        values: 0+60x10 600x20
    alert_rule_test:
      - {eval_time: 10m, alertname: RedriveProbeStopped}
      - eval_time: 20m
        alertname: RedriveProbeStopped
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c}
            exp_annotations:
              summary: The probe has stopped reporting
              description: No outage of a coordinator is noticed until it runs again.

  - name: a probe that disappears fires, unless another instance replaces it
    interval: 1m
    input_series:
      - series: 'redrive_probe_timestamp_seconds{cluster_id="c",instance="a"}'
        values: 0+60x10 stale
      - series: 'redrive_probe_timestamp_seconds{cluster_id="moved",instance="b"}'
        values: 0+60x10 stale
      - series: 'redrive_probe_timestamp_seconds{cluster_id="moved",instance="c"}'
        values: _x11 660+60x20
    alert_rule_test:
      - {eval_time: 10m, alertname: RedriveProbeStopped}
      - eval_time: 20m
        alertname: RedriveProbeStopped
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c}
            exp_annotations:
              summary: The probe has stopped reporting
              description: No outage of a coordinator is noticed until it runs again.

  - name: the limit is --max-window, or else 30 s
    interval: 1m
    input_series:
      - series: 'redrive_profile_window_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 29x20 45x20
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 0x41
      - series: 'redrive_profile_window_seconds{cluster_id="c",topic="__consumer_offsets"}'
        values: 45x41
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__consumer_offsets"}'
        values: 0x41
      - series: 'redrive_profile_max_window_seconds{cluster_id="c",topic="__consumer_offsets"}'
        values: 60x41
    alert_rule_test:
      - {eval_time: 20m, alertname: RedriveLoadWindowTooLong}
      - eval_time: 40m
        alertname: RedriveLoadWindowTooLong
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c, topic: __transaction_state}
            exp_annotations:
              summary: The next load of __transaction_state would take about 45s
              description: Run redrive profile, and apply its first action before the next restart.

  - name: a window that grows by 2.9 s a day fires days before it reaches the limit, and a steady one does not
    interval: 1m
    input_series:
      - series: 'redrive_profile_window_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 10+0.002x3600
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 0x3600
      - series: 'redrive_profile_window_seconds{cluster_id="c",topic="__consumer_offsets"}'
        values: 25x3600
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__consumer_offsets"}'
        values: 0x3600
    alert_rule_test:
      - {eval_time: 1d, alertname: RedriveLoadWindowGrowing}
      - eval_time: 2d12h
        alertname: RedriveLoadWindowGrowing
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c, topic: __transaction_state}
            exp_annotations:
              summary: The load window of __transaction_state will exceed its limit within a week
              description: Run redrive profile for the cause, such as a stalled cleaner or a growing number of ids.
      - {eval_time: 2d12h, alertname: RedriveLoadWindowTooLong}

  - name: a log without a valid estimate fires
    interval: 1m
    input_series:
      - series: 'redrive_profile_estimate_valid{cluster_id="c",topic="__transaction_state"}'
        values: 1x20 0x20
    alert_rule_test:
      - {eval_time: 20m, alertname: RedriveLoadMayFail}
      - eval_time: 40m
        alertname: RedriveLoadMayFail
        exp_alerts:
          - exp_labels: {severity: critical, cluster_id: c, topic: __transaction_state}
            exp_annotations:
              summary: Kafka may fail to load __transaction_state
              description: Do not restart a broker. Run redrive profile and redrive verify for the cause.

  - name: a transaction fires only when it is older than any timeout
    interval: 1m
    input_series:
      - series: 'redrive_profile_oldest_open_transaction_age_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 900 4500 0
    alert_rule_test:
      - {eval_time: 0m, alertname: RedriveTransactionOpenTooLong}
      - eval_time: 1m
        alertname: RedriveTransactionOpenTooLong
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c, topic: __transaction_state}
            exp_annotations:
              summary: A transaction in __transaction_state has been open for 1h 15m 0s
              description: It holds back compaction and read_committed consumers. Run redrive find-hanging.
      - {eval_time: 2m, alertname: RedriveTransactionOpenTooLong}

  - name: a profile that is not renewed fires
    interval: 1m
    input_series:
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 0x200
    alert_rule_test:
      - {eval_time: 3h, alertname: RedriveProfileStale}
      - eval_time: 3h20m
        alertname: RedriveProfileStale
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c, topic: __transaction_state}
            exp_annotations:
              summary: The profile of __transaction_state is missing or over three hours old
              description: The scheduled redrive profile fails or does not run, so its other alerts cannot fire.

  - name: a log that drops out of the profile fires
    interval: 1m
    input_series:
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__transaction_state"}'
        values: 0x10 stale
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__consumer_offsets"}'
        values: 0+60x200
    alert_rule_test:
      - {eval_time: 10m, alertname: RedriveProfileStale}
      - eval_time: 3h20m
        alertname: RedriveProfileStale
        exp_alerts:
          - exp_labels: {severity: warning, cluster_id: c, topic: __transaction_state}
            exp_annotations:
              summary: The profile of __transaction_state is missing or over three hours old
              description: The scheduled redrive profile fails or does not run, so its other alerts cannot fire.

  - name: a profile whose exporter has moved to another address does not fire
    interval: 1m
    input_series:
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__transaction_state",instance="old"}'
        values: 0x10 stale
      - series: 'redrive_profile_timestamp_seconds{cluster_id="c",topic="__transaction_state",instance="new"}'
        values: _x11 660+60x200
    alert_rule_test:
      - {eval_time: 3h20m, alertname: RedriveProfileStale}
