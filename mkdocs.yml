# `make docs` builds docs/ into site/. Zensical reads this file, and so do MkDocs' other successors.
site_name: Rowlock
site_description: Background jobs and durable workflows in the database you already have
docs_dir: docs
site_dir: site
theme:
  custom_dir: .ci/theme
  language: en
  logo: assets/mark.svg
  favicon: assets/mark.svg
  font: false # the reader's own fonts: nothing is loaded from other servers
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
  features:
    - content.code.copy
    - navigation.footer
    - navigation.instant
    - navigation.top
    - toc.follow
extra_css:
  - assets/site.css
extra:
  generator: false
markdown_extensions:
  - attr_list
  - md_in_html
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
plugins:
  - search # docs/assets/search.js ranks its sections
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            filters:
              - "!^_"
              # Hints for the words of other libraries, and methods that only Rowlock calls.
              - "!^(task|actor|send_task|send|apply_async|defer|defer_async|render|delay_ms|with_errors|with_job_defaults|with_strict|given_lease|with_workers|read|plus|value_of)$"
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_attribute_values: false
            show_overloads: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
nav:
  - Home: index.md
  - Getting started: getting-started.md
  - How do I…?: how-to.md
  - FAQ: faq.md
  - Glossary: glossary.md
  - Set up:
      - Connect to your database: connecting.md
      - Django: django.md
      - Flask: flask.md
      - FastAPI: fastapi.md
  - Switch to Rowlock:
      - From Celery: from-celery.md
      - Celery's tasks to plain jobs: celery-to-jobs.md
      - From RQ: from-rq.md
      - From Procrastinate: from-procrastinate.md
  - Write jobs:
      - Transactions: transactions.md
      - Arguments and serialization: payloads.md
      - Retries, backoff and timeouts: retries.md
      - Unique jobs: unique-jobs.md
      - Cancellation and pausing: cancellation.md
      - Results: results.md
      - Progress: progress.md
      - Durable workflows: steps.md
      - Sagas and compensations: sagas.md
      - LLM agents: agents.md
      - Batches and callbacks: batches.md
      - Middleware and hooks: middleware.md
      - Testing: testing.md
  - Decide when jobs run:
      - Priorities, queues and delays: priorities.md
      - Periodic jobs (cron): schedules.md
      - Concurrency and rate limits: limits.md
      - Locks (one job at a time): locks.md
      - Debounce and expiry: debounce.md
      - Fairness between tenants: fairness.md
  - Connect other systems:
      - Your own table as a queue: queue-tables.md
      - Enqueue from SQL or another language: from-sql.md
      - Outbox and webhooks: outbox.md
  - Run in production:
      - Deployment and graceful shutdown: deployment.md
      - Long-running jobs and crashes: long-jobs.md
      - Retention of old jobs: retention.md
      - Multi-tenancy and database schemas: schemas.md
      - High availability and scaling: high-availability.md
      - Scale out on Citus: citus.md
  - Watch and repair:
      - Dashboard: dashboard.md
      - Troubleshooting: status.md
      - Failed jobs and dead letters: failures.md
      - Search and list jobs: search.md
      - Logs, metrics and health checks: monitoring.md
      - Sentry: sentry.md
  - Reference:
      - Jobs and their options: jobs.md
      - Settings: settings.md
      - Commands: cli.md
      - Errors: errors.md
      - SQL tables: tables.md
      - Python API: api.md
      - Types and exceptions: api-types.md
      - Test kit and integrations: api-extras.md
  - Is it for me?:
      - Compared with others: comparison.md
      - Performance: performance.md
      - Chaos testing: chaos.md
      - Stability: stability.md
      - Foundations: foundations.md
      - Design and guarantees: design.md
