# Alerts for Prometheus. Name this file under rule_files in prometheus.yml.
# An application is what you scrape under one job name, in one namespace.
# The first two rules silence those that would only report their consequences.
groups:
  - name: rowlock
    rules:
      - alert: RowlockDatabaseDown
        expr: max by (job, namespace, database) (rowlock_database_up) == 0
        for: 2m
        annotations:
          summary: "{{ $labels.job }} can't read its database {{ $labels.database }}"
          description: "The worker's log has the error. Workers reconnect by themselves."

      # Delete this rule if you scale to zero workers, which isn't for schedules, workflows or batches.
      # If you remove an application, silence it for a week.
      - alert: RowlockNoWorker
        expr: >-
          group by (job, namespace) (last_over_time(rowlock_database_up[7d]) or last_over_time(rowlock_slots[7d]))
          unless on (job, namespace) (rowlock_slots or rowlock_workers > 0)
          unless on (job, namespace) ALERTS{alertname="RowlockDatabaseDown"}
        for: 2m
        annotations:
          summary: "{{ $labels.job }} has no running worker"
          description: "Read the worker's last log lines, and start it again."

      # Only for tenant schemas. Delete this rule, too, if you scale to zero workers.
      - alert: RowlockSchemasWithoutWorker
        expr: >-
          count by (job, namespace) (max by (job, namespace, database) (rowlock_schema_workers) == 0)
          unless on (job, namespace) ALERTS{alertname=~"RowlockDatabaseDown|RowlockNoWorker|RowlockWorkersFail"}
        for: 5m
        annotations:
          summary: "{{ $value }} of {{ $labels.job }}'s schemas have no running worker"
          description: "The query `rowlock_schema_workers == 0` names them. Start their worker, or add them to another's --schema."

      - alert: RowlockJobsNotCounted
        expr: >-
          count by (job, namespace, database) (rowlock_database_counted == 0 and rowlock_database_up == 1)
        for: 5m
        annotations:
          summary: "{{ $labels.job }} can't count the jobs in its database {{ $labels.database }}"
          description: "The database answers, but counting fails or hangs, so waiting and failed jobs raise no alert. Try `rowlock status`."

      - alert: RowlockWorkersFail
        expr: >-
          count by (job, namespace) (sum by (job, namespace, instance) (rate(rowlock_loop_failures_total[2m])) > 0)
          unless on (job, namespace) ALERTS{alertname="RowlockDatabaseDown"}
        for: 5m
        annotations:
          summary: "{{ $value }} of {{ $labels.job }}'s workers keep failing"
          description: "GET /healthz/ready on a worker shows the error. The database may be read-only or full."

      - alert: RowlockJobsWait
        expr: >-
          max by (job, namespace, queue) (rowlock_oldest_due_seconds) > 300
          unless on (job, namespace) ALERTS{alertname=~"RowlockDatabaseDown|RowlockNoWorker|RowlockWorkersFail"}
        for: 5m
        annotations:
          summary: "A job in {{ $labels.job }}'s queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          description: "`rowlock status` says why. Often the queue needs more workers."

      # PostgreSQL only. Raise the 900 seconds if your backups or transactional jobs take longer.
      - alert: RowlockOldTransaction
        expr: max by (job, namespace, database) (rowlock_oldest_transaction_seconds) > 900
        for: 5m
        annotations:
          summary: "Vacuum in {{ $labels.job }}'s database {{ $labels.database }} has been held back for {{ $value | humanizeDuration }}"
          description: "Dead rows pile up, and claims can get slower with every job. End the old transaction. From 10,000 dead rows, `rowlock status` names its session, standby or slot."

      - alert: RowlockAttemptsFail
        expr: >-
          sum by (job, namespace, job_name) (increase(rowlock_failed_attempts_total[10m])) >= 10
          unless on (job, namespace, job_name) (
            sum by (job, namespace, job_name) (increase(rowlock_settled_total{outcome=~"succeeded|drop"}[10m]))
            >= sum by (job, namespace, job_name) (increase(rowlock_failed_attempts_total[10m]))
          )
          unless on (job, namespace) ALERTS{alertname=~"RowlockDatabaseDown|RowlockWorkersFail"}
        for: 2m
        annotations:
          summary: "Most attempts of {{ $labels.job }}'s {{ $labels.job_name }} fail"
          description: "`rowlock status` names the error. For a queue table, the workers' logs have it. Fix the cause before the attempts run out."

      - alert: RowlockJobsFailed
        expr: max by (job, namespace, queue) (delta(rowlock_jobs{state=~"dead|blocked"}[10m])) > 0
        annotations:
          summary: "Jobs in {{ $labels.job }}'s queue {{ $labels.queue }} have failed permanently"
          description: "`rowlock jobs list --state dead` lists them, and the dashboard says why."

      - alert: RowlockCompensationsOutstanding
        expr: max by (job, namespace) (rowlock_uncompensated_jobs) > 0
        for: 5m
        annotations:
          summary: "{{ $value }} of {{ $labels.job }}'s workflows have stopped halfway, and aren't compensated"
          description: "`rowlock status` names one. Replay it to go on, or cancel it to run its compensations."

      - alert: RowlockJobsRunTwice
        expr: >-
          sum by (job, namespace) (increase(rowlock_lost_total[15m])) > 0
          unless on (job, namespace) last_over_time(ALERTS{alertname=~"RowlockDatabaseDown|RowlockWorkersFail"}[20m])
        annotations:
          summary: "Jobs of {{ $labels.job }} lost their lease while they ran"
          description: "A process or the network paused for longer than the lease, so these jobs run again if they have attempts left."
