# Searches fresh random histories for broken promises. A failure prints its seed.
name: Fresh histories

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  histories:
    name: ${{ matrix.database }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - { database: sqlite, histories: 2000 }
          - { database: postgresql, histories: 500 }
          - { database: mysql, histories: 500 }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v6
      - name: Install the client library of MySQL
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq -y --no-install-recommends libmysqlclient-dev pkg-config
      - name: Start PostgreSQL and MariaDB
        if: matrix.database != 'sqlite'
        run: docker compose up --wait
      - run: uvx -c constraints.txt --with tox-uv tox -e histories -- --database "$DATABASE"
        env:
          DATABASE: ${{ matrix.database }}
          HISTORIES: ${{ matrix.histories }}
