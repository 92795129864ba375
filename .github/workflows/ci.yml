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
    # Debian 12 has the versions of PostgreSQL, MariaDB and SQLite that docs/is-it-for-me/stability.md names.
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=6g # tests kill process trees, and keep throw-away servers in /dev/shm
    # On two cores, `rest` takes 20 to 40 minutes. Installing the packages, MySQL and .venv takes a few more.
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [check, main, rest, crashes]
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: .ci/run "$PART"
        env:
          PART: ${{ matrix.part }}

  desktop:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}-latest
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: windows, python: .venv/Scripts/python }
          - { system: macos, python: .venv/bin/python }
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version
      - run: python -m venv .venv
      - run: ${{ matrix.python }} -m pip install --constraint requirements-dev.txt .
      - run: ${{ matrix.python }} -m rowlock demo
