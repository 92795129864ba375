# Incidents for `promtool test rules`, each with all alerts that fire during it.
rule_files: [../../docs/assets/rowlock-alerts.yml]
tests:
  - name: The only worker of one application dies
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="blog", instance="b"}', values: 4x40}
      - {series: 'rowlock_database_up{job="blog", instance="b"}', values: 1x40}
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x5 stale}
      - {series: 'rowlock_database_up{job="shop", instance="a"}', values: 1x5 stale}
    promql_expr_test:
      - expr: &ever_fired count by (alertname, job) (last_over_time(ALERTS{alertstate="firing"}[40m]))
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockNoWorker", job="shop"}', value: 1}

  - name: The dashboard still reports the backlog, which grows
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="blog", instance="b"}', values: 4x40}
      - {series: 'rowlock_database_up{job="blog", instance="b"}', values: 1x40}
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x5 stale}
      - {series: 'rowlock_database_up{job="shop", instance="web"}', values: 1x40}
      - {series: 'rowlock_workers{job="shop", instance="web"}', values: 1x8 0x32}
      - {series: 'rowlock_oldest_due_seconds{job="shop", instance="web"}', values: 0x5 0+60x35}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockNoWorker", job="shop"}', value: 1}

  - name: Only the dashboard is scraped, and all is well
    interval: 1m
    input_series:
      - {series: 'rowlock_database_up{job="shop", instance="web"}', values: 1x40}
      - {series: 'rowlock_workers{job="shop", instance="web"}', values: 1x40}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples: []

  - name: The database is down for ten minutes
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="blog", instance="b"}', values: 4x40}
      - {series: 'rowlock_database_up{job="blog", instance="b"}', values: 1x40}
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x40}
      - {series: 'rowlock_database_up{job="shop", instance="a"}', values: 1x5 0x9 1x25}
      - {series: 'rowlock_database_up{job="shop", instance="web"}', values: 1x5 0x9 1x25}
      - {series: 'rowlock_database_counted{job="shop", instance="web"}', values: 1x5 0x9 1x25}
      - {series: 'rowlock_loop_failures_total{job="shop", instance="a", loop="waker"}', values: 0x4 0+12x11 132x24}
      - {series: 'rowlock_loop_failures_total{job="shop", instance="a", loop="settler"}', values: 0x4 0+12x11 132x24}
      - {series: 'rowlock_lost_total{job="shop", instance="a"}', values: 0x16 3x24}
      - {series: 'rowlock_oldest_due_seconds{job="shop", instance="web"}', values: 0x5 stale _x9 600 400 0x22}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockDatabaseDown", job="shop"}', value: 1}

  - name: One of two workers dies, and the other doesn't count its schemas
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x40}
      - {series: 'rowlock_schema_workers{job="shop", instance="a", database="default.acme"}', values: 1x40}
      - {series: 'rowlock_schema_workers{job="shop", instance="a", database="default.globex"}', values: 1x8 0x32}
      - {series: 'rowlock_schema_workers{job="shop", instance="a", database="default.initech"}', values: 1x8 0x32}
      - {series: 'rowlock_schema_workers{job="blog", instance="b", database="default.acme"}', values: 1x8 0x1 1x30}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockSchemasWithoutWorker", job="shop"}', value: 1}

  - name: Counting hangs in an application without a worker, and is only slow in another
    interval: 1m
    input_series:
      - {series: 'rowlock_database_up{job="shop", instance="web"}', values: 1x40}
      - {series: 'rowlock_database_counted{job="shop", instance="web"}', values: 1x5 0x35}
      - {series: 'rowlock_workers{job="shop", instance="web"}', values: 1x20 0x20}
      - {series: 'rowlock_schema_workers{job="shop", instance="web", database="default.acme"}', values: 1x20 0x20}
      - {series: 'rowlock_slots{job="blog", instance="b"}', values: 4x40}
      - {series: 'rowlock_database_up{job="blog", instance="b"}', values: 1x40}
      - {series: 'rowlock_database_counted{job="blog", instance="b"}', values: 0x2 1x38}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockJobsNotCounted", job="shop"}', value: 1}
          - {labels: '{alertname="RowlockNoWorker", job="shop"}', value: 1}

  - name: A saga has been dead for a long time, and isn't compensated
    interval: 1m
    input_series:
      - {series: 'rowlock_jobs{job="shop", instance="web", state="dead"}', values: 1x40}
      - {series: 'rowlock_uncompensated_jobs{job="shop", instance="web"}', values: 1x40}
      - {series: 'rowlock_uncompensated_jobs{job="blog", instance="web"}', values: 0x40}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockCompensationsOutstanding", job="shop"}', value: 1}

  - name: One application has a forgotten transaction, and another a backup of a quarter of an hour
    interval: 1m
    input_series:
      - {series: 'rowlock_oldest_transaction_seconds{job="shop", instance="a"}', values: 0+60x40}
      - {series: 'rowlock_oldest_transaction_seconds{job="shop", instance="web"}', values: 0+60x40}
      - {series: 'rowlock_oldest_transaction_seconds{job="blog", instance="b"}', values: 0+60x16 0x23}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockOldTransaction", job="shop"}', value: 1}

  - name: The database is read-only
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x40}
      - {series: 'rowlock_loop_failures_total{job="shop", instance="a", loop="waker"}', values: 0+12x40}
      - {series: 'rowlock_loop_failures_total{job="shop", instance="a", loop="settler"}', values: 0+12x40}
      - {series: 'rowlock_loop_failures_total{job="shop", instance="c", loop="settler"}', values: 0+12x40}
      - {series: 'rowlock_oldest_due_seconds{job="shop", instance="a"}', values: 0+60x40}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockWorkersFail", job="shop"}', value: 1}

  - name: One query fails
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x40}
      - {series: 'rowlock_database_up{job="shop", instance="a"}', values: 1x5 0 1x34}
      - {series: 'rowlock_loop_failures_total{job="shop", instance="a", loop="waker"}', values: 0x5 1x35}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples: []

  - name: Jobs wait, die and lose their lease in one application
    interval: 1m
    input_series:
      - {series: 'rowlock_slots{job="blog", instance="b"}', values: 4x40}
      - {series: 'rowlock_database_up{job="blog", instance="b"}', values: 1x40}
      - {series: 'rowlock_slots{job="shop", instance="a"}', values: 4x40}
      - {series: 'rowlock_oldest_due_seconds{job="shop", instance="a"}', values: 0+60x40}
      - {series: 'rowlock_jobs{job="shop", instance="a", state="dead"}', values: 0x10 2x30}
      - {series: 'rowlock_jobs{job="blog", instance="b", state="dead"}', values: 9x40}
      - {series: 'rowlock_lost_total{job="shop", instance="a"}', values: 0x10 1x30}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockJobsWait", job="shop"}', value: 1}
          - {labels: '{alertname="RowlockJobsFailed", job="shop"}', value: 1}
          - {labels: '{alertname="RowlockJobsRunTwice", job="shop"}', value: 1}

  - name: Behind a backlog, one job never succeeds and another rarely, while a busier one is healthy
    interval: 1m
    input_series:
      - {series: 'rowlock_failed_attempts_total{job="shop", instance="a", job_name="charge"}', values: 0+1x40}
      - {series: 'rowlock_failed_attempts_total{job="shop", instance="c", job_name="charge"}', values: 0+1x40}
      - {series: 'rowlock_failed_attempts_total{job="shop", instance="a", job_name="mail"}', values: 0x40}
      - {series: 'rowlock_settled_total{job="shop", instance="a", job_name="mail", outcome="succeeded"}', values: 0+900x40}
      - {series: 'rowlock_failed_attempts_total{job="blog", instance="b", job_name="mail"}', values: 0+40x40}
      - {series: 'rowlock_settled_total{job="blog", instance="b", job_name="mail", outcome="succeeded"}', values: 0+30x40}
      - {series: 'rowlock_settled_total{job="blog", instance="b", job_name="mail", outcome="snooze"}', values: 0+90x40}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="RowlockAttemptsFail", job="shop"}', value: 1}
          - {labels: '{alertname="RowlockAttemptsFail", job="blog"}', value: 1}

  - name: One job fails often but succeeds more often, and another fails five times
    interval: 1m
    input_series:
      - {series: 'rowlock_failed_attempts_total{job="shop", instance="a", job_name="charge"}', values: 0+30x40}
      - {series: 'rowlock_settled_total{job="shop", instance="c", job_name="charge", outcome="succeeded"}', values: 0+40x40}
      - {series: 'rowlock_failed_attempts_total{job="shop", instance="a", job_name="mail"}', values: 0x10 0+1x5 5x24}
    promql_expr_test:
      - expr: *ever_fired
        eval_time: 40m
        exp_samples: []
