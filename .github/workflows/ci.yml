# This workflow is checked with actionlint. It hasn't run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # from release.yml

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.leg }}
    runs-on: ubuntu-latest
    # Debian 12 has the versions of PostgreSQL, MariaDB and SQLite that the README names.
    container:
      image: python:3.11-bookworm
      # Tests kill process trees, keep throw-away servers in /dev/shm, and create namespaces and mounts.
      options: --init --shm-size=4g --privileged
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        leg:
          - all # .ci/run, which includes the lowest allowed dependencies
          - clusters # fail-overs of Patroni, Galera and MySQL group replication
          - python=3.11 # the Python legs use the newest dependencies, not the lock file
          - python=3.15
          - postgresql=13
          - postgresql=18
          - mysql=8.0.19
          - mysql=8.4
          - mysql=9.6
          - celery=5.3.6
          - celery=5.7
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - name: Install the database servers
        run: apt-get update -qq && apt-get install -y -qq postgresql mariadb-server pgbouncer redis-server
      - name: Start Celery's brokers
        if: startsWith(matrix.leg, 'celery=') # .ci/run starts them itself
        run: apt-get install -y -qq rabbitmq-server && service redis-server start && service rabbitmq-server start
      - if: matrix.leg == 'all'
        run: bash .ci/run
      - if: matrix.leg == 'clusters'
        run: ROWLOCK_TEST_MYSQLD="$(.ci/install mysql-server=8.4)/mysqld" make test SUITE=clusters
      - if: contains(matrix.leg, '=')
        run: make test SUITE=matrix
        env:
          LEGS: ${{ matrix.leg }}
