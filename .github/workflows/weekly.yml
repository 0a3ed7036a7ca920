# Checks that take too long for every commit, or whose result changes without a commit.
name: Weekly

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      # The long tests need the local cluster provider, which runs as root. Docker's firewall would drop its packets.
      # The provider is developed on cgroup v1, and the runner has v2. Its own tests tell its failures from the product's.
      - name: Test the local provider on this runner
        run: |
          sudo iptables --policy FORWARD ACCEPT
          sudo git config --system --add safe.directory "$PWD"
          sudo --preserve-env env "PATH=$PATH" CLUSTER_PROVIDER=local CLUSTER_BUILD=source make cluster
      # Many long tests need no cluster.
      - if: ${{ !cancelled() }}
        run: sudo --preserve-env env "PATH=$PATH" make long

  new-seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make simulate simulate-nodes simulate-backups simulate-control SEEDS=200 FROM=$((GITHUB_RUN_NUMBER * 200))

  oldest-dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make oldest-dependencies

  newest-dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make lock ARGS=--upgrade
      - run: git diff -- requirements >"$RUNNER_TEMP/locks.patch"
      - uses: actions/upload-artifact@v6
        with:
          name: locks
          path: ${{ runner.temp }}/locks.patch
          overwrite: true
      # A pull request that a workflow opens starts no other workflow, so its checks run here.
      - run: make check

  # A separate job, so that the new packages never run with a token that can write.
  propose-lock-files:
    needs: newest-dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
      pull-requests: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          name: locks
          path: ${{ runner.temp }}
      - env:
          GH_TOKEN: ${{ github.token }}
          BRANCH: update-lock-files
        run: |
          [[ -s $RUNNER_TEMP/locks.patch ]] || exit 0
          git switch --create "$BRANCH"
          git apply --index --include='requirements/*.lock' "$RUNNER_TEMP/locks.patch"
          git -c user.name='github-actions[bot]' -c user.email='github-actions[bot]@users.noreply.github.com' \
            commit --message 'Update the lock files' --message 'The static checks and the quick tests pass with them.'
          git push --force origin "$BRANCH"
          [[ -n $(gh pr list --head "$BRANCH") ]] || gh pr create --head "$BRANCH" --fill
