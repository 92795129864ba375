# Checks a pull request. nightly.yml runs the rest.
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
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.part }}
    runs-on: ubuntu-latest
    # Debian 12 has the versions of PostgreSQL, MariaDB and SQLite that the README names.
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=4g # tests kill process trees, and keep throw-away servers in /dev/shm
    # On two cores, `postgresql` takes up to 17 minutes. Installing the packages, MySQL and .venv takes a few more.
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        part: [check, main, postgresql]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/run "$PART"
        env:
          PART: ${{ matrix.part }}
