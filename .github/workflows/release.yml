# A version tag publishes a release. After a failure, choose "Re-run failed jobs". See docs/develop/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency: ${{ github.workflow }}-${{ github.ref }}

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: hack/release check "$GITHUB_REF_NAME"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: hack/release images
      - name: Check that the images start, because no other workflow runs them on arm64
        run: |
          run() { docker run --rm --pull never --network none --read-only --tmpfs /tmp "$@"; }
          version=${GITHUB_REF_NAME#v}
          run "localhost/agent-world/operator:$version" --version
          run "localhost/agent-world/node:$version" version
          run --entrypoint python "localhost/agent-world/node:$version" \
            -c 'import agentworld_node.node, wasmtime'
      - uses: actions/upload-artifact@v6
        with:
          name: build-${{ matrix.runner }}
          path: dist
          overwrite: true

  # A separate job, so that the build tools get no credentials, and every attempt to publish gets the same files.
  assemble:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make kubernetes-tools REQUIRE=1
      - uses: actions/download-artifact@v7
        with:
          pattern: build-*
          merge-multiple: true
          path: dist
      - run: hack/release assemble
        env:
          REGISTRY: ghcr.io/${{ github.repository_owner }}
          SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: dist
          overwrite: true

  publish:
    needs: assemble
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
      id-token: write # cosign signs with the identity of this workflow, so there is no key to keep.
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
          environment-name: publish
          create-args: cosign=3.0.4 crane=0.21.6 kubernetes-helm=4.2.0
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: dist
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: micromamba run --name publish hack/publish "dist/${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v6
        with:
          name: release-signature
          path: dist/*/SHA256SUMS.sigstore.json
          overwrite: true

  announce:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: release*
          merge-multiple: true
          path: dist
      - name: Attach the files to a GitHub release, which stays a draft until it has them all
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          TAG: ${{ github.ref_name }}
        run: |
          gh release view "$TAG" || gh release create "$TAG" --draft --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$TAG/CHANGELOG.md)."
          gh release upload "$TAG" --clobber dist/*/*
          gh release edit "$TAG" --draft=false
