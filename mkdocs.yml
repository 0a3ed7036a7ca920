# `make docs` builds the manual into build/site. The pages are plain Markdown, and must also read well in the repository.
site_name: agent-world
site_description: A Kubernetes operator and Python runtime for deterministic multi-agent simulations
site_dir: build/site
# If this is set, links to examples and source files point into that repository.
repo_url: !ENV [DOCS_REPO_URL, null]
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [hack/reference/site_links.py]

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]

markdown_extensions:
  - toc:
      permalink: true
      toc_depth: 3
      # Use the same anchors as GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}

nav:
  - Home: README.md
  - Getting started:
      - getting-started/installation.md
      - getting-started/kubernetes-quickstart.md
      - getting-started/local-quickstart.md
      - getting-started/town-tutorial.md
  - Guides:
      - guides/writing-rules.md
      - guides/private-state.md
      - guides/testing-rules.md
      - guides/deploying-rules.md
      - guides/compiled-rules.md
      - guides/python-agents.md
      - guides/typescript-agents.md
      - guides/llm-agents.md
      - guides/experiments.md
      - guides/forks.md
      - guides/local-world.md
      - guides/web-ui.md
  - Operations:
      - operations/production.md
      - operations/managing-worlds.md
      - operations/operator.md
      - operations/gitops.md
      - operations/agents-on-kubernetes.md
      - operations/tls-and-authentication.md
      - operations/exposing-a-world.md
      - operations/key-rotation.md
      - operations/scaling.md
      - operations/sizing.md
      - operations/backup-and-restore.md
      - operations/disaster-recovery.md
      - operations/monitoring.md
      - operations/alerts.md
      - operations/troubleshooting.md
      - operations/upgrades.md
      - operations/multi-party-worlds.md
      - operations/auditing.md
  - Concepts:
      - concepts/architecture.md
      - concepts/consensus.md
      - concepts/determinism.md
      - concepts/security.md
      - concepts/storage.md
      - concepts/performance.md
      - concepts/glossary.md
  - Reference:
      - reference/custom-resources.md
      - reference/helm-values.md
      - reference/conditions.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/operator.md
      - reference/workload-identity.md
      - reference/cli.md
      - reference/python-api.md
      - reference/http-api.md
      - reference/actions.md
      - reference/events.md
      - reference/error-codes.md
      - reference/clients.md
      - reference/mcp.md
      - reference/modules.md
      - reference/studies.md
      - reference/models.md
      - reference/limits.md
      - reference/sweeps.md
      - reference/input-data.md
      - reference/fast-mode.md
      - reference/compatibility.md
      - reference/protocol-versions.md
      - reference/bucket-format.md
      - reference/data-directory.md
      - reference/wire-format.md
      - reference/wire-messages.md
  - Development:
      - develop/testing.md
      - develop/simulator.md
      - develop/benchmarks.md
      - develop/local-cluster.md
      - develop/decisions.md
      - develop/consensus-protocol.md
      - develop/peer-protocol.md
      - develop/releasing.md
      - develop/updating-wasmtime.md
