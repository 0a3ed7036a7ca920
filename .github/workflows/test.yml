# Pull requests run the static checks and the quick tests. Other runs get `make test-all`, in two independent halves.
name: Test

on:
  pull_request:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make check

  without-cluster:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make test-without-cluster

  kind:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make test-with-cluster
