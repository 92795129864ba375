# Runs what ci.yml leaves out, every night and for a release.
# This workflow is checked with actionlint. It hasn't run on GitHub yet.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
  workflow_call: # from release.yml

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.part }}
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=6g --privileged # a few kill tests and chaos faults create namespaces and mounts
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part: [kill, chaos, slow, repeats, rest-in-utc, snapshot-isolation, citus-statements, django, clusters]
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
          fetch-depth: 0 # tests/support/released.py needs the history
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: .ci/run "$PART"
        env:
          PART: ${{ matrix.part }}

  versions:
    name: ${{ matrix.leg }}
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=6g
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        leg:
          - lowest
          - sqlalchemy # its newest release or pre-release
          - celery # the same
          - newest # all dependencies, instead of those of the lock file
          - postgresql=13
          - postgresql=18
          - mysql=8.0.19
          - mysql=8.4
          - mysql=9.6
          - celery=5.6
          - celery=5.7
          - alembic=1.13.0
          - alembic=1.18.0
          - alembic=1.20.0
          - alembic # its newest release
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: .ci/system everything
      - run: make test SUITE=matrix
        env:
          LEGS: ${{ matrix.leg }}

  citus:
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=6g
    timeout-minutes: 45
    services:
      coordinator: &citus
        image: citusdata/citus:14.0
        env:
          POSTGRES_HOST_AUTH_METHOD: trust
        options: --health-cmd "pg_isready -h 127.0.0.1" --health-interval 2s --health-retries 30
      node1: *citus
      node2: *citus
    env:
      ROWLOCK_TEST_CITUS_URL: postgresql://postgres@coordinator:5432/postgres
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - run: .ci/system everything
      - name: Connect the nodes
        run: >-
          psql "$ROWLOCK_TEST_CITUS_URL" -v ON_ERROR_STOP=1 -c "SELECT citus_set_coordinator_host('coordinator', 5432)"
          -c "SELECT citus_add_node('node1', 5432)" -c "SELECT citus_add_node('node2', 5432)"
      - run: make test SUITE=citus
