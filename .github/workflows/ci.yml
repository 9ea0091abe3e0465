# Provides the Pythons, databases and programs, and leaves the list of checks to .ci/run.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4]
    steps:
      - uses: actions/checkout@v5
        with:
          # tests.releases reads the earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last becomes python3, which runs the README's command with Django 5.2.
          python-version: |
            3.14
            3.13
            3.12
            3.11
      # For MySQL itself, which .ci/run installs and starts.
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the programs that tests use
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq -y --no-install-recommends \
            gettext libmysqlclient-dev pkg-config prometheus redis-server
      - name: Allow Chromium's sandbox
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Start PostgreSQL and MariaDB
        run: docker compose up --wait
      - run: .ci/run --full ${{ matrix.part }}/4
