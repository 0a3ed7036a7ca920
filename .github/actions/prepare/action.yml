name: Prepare the runner
description: Add the tools and kernel settings that the tests need. The runner has Docker and Go.

runs:
  using: composite
  steps:
    # The oldest supported version. The images and `make newest-python` cover the newest.
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    # The tests use micromamba to install kube-apiserver, etcd, Helm 4 and the newest Python.
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends nftables zsh debian-archive-keyring
        # Ubuntu restricts unprivileged user namespaces, in which the fault injection tests run.
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
        # With the default limits, pods of a multi-node cluster fail with "too many open files".
        sudo sysctl fs.inotify.max_user_watches=524288 fs.inotify.max_user_instances=512
