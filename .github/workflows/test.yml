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
    env:
      # Each release of kind lists the node images that were built for it. Change both together.
      KIND_VERSION: v0.32.0
      CLUSTER_KIND_IMAGE: kindest/node:v1.36.1@sha256:3489c7674813ba5d8b1a9977baea8a6e553784dab7b84759d1014dbd78f7ebd5
      E2E_CLUSTER: e2e # The tests do not delete a cluster that has a name, so its logs outlive them.
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - name: Install the pinned kind
        run: |
          GOBIN=$RUNNER_TEMP/kind GOTOOLCHAIN=auto go install "sigs.k8s.io/kind@$KIND_VERSION"
          echo "$RUNNER_TEMP/kind" >>"$GITHUB_PATH"
      - run: make test-with-cluster
        timeout-minutes: 100 # A job that times out would skip the steps below.
      - if: failure()
        run: kind export logs --name "$E2E_CLUSTER" "$RUNNER_TEMP/cluster-logs"
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: cluster-logs
          path: ${{ runner.temp }}/cluster-logs
          overwrite: true
