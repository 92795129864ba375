# Alerts for Prometheus. Name this file under rule_files in prometheus.yml.
groups:
  - name: rowlock
    rules:
      - alert: RowlockJobsFailed
        expr: max by (queue) (delta(rowlock_jobs{state=~"dead|blocked"}[10m])) > 0
        annotations:
          summary: "Jobs in queue {{ $labels.queue }} have failed for good"
          description: "`rowlock jobs list --state dead` lists them, and the dashboard says why."

      - alert: RowlockJobsWait
        expr: max by (queue) (rowlock_oldest_due_seconds) > 300
        for: 5m
        annotations:
          summary: "A job in queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          description: "Start more workers. `rowlock jobs explain ID` says what a job waits for."

      - alert: RowlockNobodyWorks
        expr: absent(rowlock_slots)
        for: 2m
        annotations:
          summary: "No worker is running"
          description: "Look at the last lines that `rowlock run` has logged."

      - alert: RowlockWorkerFails
        expr: max by (instance, loop) (rate(rowlock_loop_failures_total[5m])) > 0
        for: 5m
        annotations:
          summary: "A worker on {{ $labels.instance }} has trouble for minutes: {{ $labels.loop }}"
          description: "GET /healthz/ready on this worker has the error. Often the database doesn't answer."

      - alert: RowlockJobsRunTwice
        expr: sum by (job_name) (increase(rowlock_lost_total[15m])) > 0
        annotations:
          summary: "Attempts of job {{ $labels.job_name }} lost their lease to another worker"
          description: "A process or the network paused for longer than the lease, so the job runs again."
