# Alerting rules for Prometheus over the controller's metrics. Times and counts are to be adapted to the job.
groups:
  - name: monarch_titan
    rules:
      - alert: MonarchTitanNoCommit
        expr: |
          time() - (monarch_titan_last_commit_timestamp_seconds or monarch_titan_start_timestamp_seconds) > 30 * 60
          and on (job, instance) monarch_titan_run_status{status="running"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has committed no outer step for {{ $value | humanizeDuration }}"

      - alert: MonarchTitanReplicasBelowMinimum
        expr: |
          sum by (job, instance) (monarch_titan_replica_state{state=~"training|waiting|finished"})
          < on (job, instance) monarch_titan_replicas_needed
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} replicas that train, fewer than it needs"

      - alert: MonarchTitanReplicaFailsAgain
        expr: increase(monarch_titan_replica_failures_total[1h]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.replica }} of {{ $labels.instance }} has failed three times in an hour"

      - alert: MonarchTitanStraggler
        expr: increase(monarch_titan_replica_slow_total[30m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.replica }} of {{ $labels.instance }} is much slower than its peers"

      - alert: MonarchTitanUploadsBehind
        expr: monarch_titan_upload_age_seconds > monarch_titan_checkpoint_age_seconds > 60 * 60
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has uploaded no checkpoint for {{ $value | humanizeDuration }}"

      - alert: MonarchTitanHostUnusable
        expr: max by (job, instance, host) (monarch_titan_host_state{state=~"bad|down"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Host {{ $labels.host }} of {{ $labels.instance }} is bad or down"

      - alert: MonarchTitanOutage
        expr: monarch_titan_outage == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot train for lack of storage or hosts"

      - alert: MonarchTitanKeepsFailing
        expr: clamp_min(monarch_titan_give_up_timestamp_seconds - time(), 0)
        labels:
          severity: critical
        annotations:
          summary: >-
            At {{ $labels.instance }}, {{ $labels.place }} keeps failing, probably because of the {{ $labels.suspect }}:
            {{ $labels.error }}. The run gives up in {{ $value | humanizeDuration }}

      # The status can be read for 150 s after the end, and only if the process lives on.
      - alert: MonarchTitanRunFailed
        expr: max_over_time(monarch_titan_run_status{status="failed"}[5m]) == 1
        labels:
          severity: critical
        annotations:
          summary: "The run at {{ $labels.instance }} has failed"

      # Whatever else ends a run early leaves no status, but the last step that was read.
      - alert: MonarchTitanRunGone
        expr: |
          last_over_time(monarch_titan_step[15m]) < 0.98 * last_over_time(monarch_titan_target_steps[15m])
          unless on (job, instance) monarch_titan_step
          unless on (job, instance) max_over_time(monarch_titan_run_status{status!="running"}[15m]) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The run at {{ $labels.instance }} was last seen at step {{ $value }}, before its end"
