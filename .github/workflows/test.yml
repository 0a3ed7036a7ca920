# Pull requests run the quick tests. The main branch and manual runs get the full suite, which includes the quick tests.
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
  test:
    # The runner image includes Docker, kind, kubectl, Node.js and Rust.
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The rolling upgrade test runs nodes from an earlier commit.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      # The tests use micromamba to install kube-apiserver, etcd, Helm 4 and the newest Python.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none

      - name: Run the quick tests
        if: github.event_name == 'pull_request'
        timeout-minutes: 20
        run: make test

      - name: Prepare the runner for the full suite
        if: github.event_name != 'pull_request'
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends nftables
          # Ubuntu restricts unprivileged user namespaces, in which the fault injection tests run.
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          # With the default limits, pods of a multi-node kind cluster fail with "too many open files".
          sudo sysctl fs.inotify.max_user_watches=524288 fs.inotify.max_user_instances=512
      - name: Run the full suite on kind
        if: github.event_name != 'pull_request'
        run: make test-all
