# Start with `make demo` and `make test`. `make help` lists all targets.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-builtin-rules --no-print-directory
.DEFAULT_GOAL := help

VENV ?= .venv
BIN := $(VENV)/bin
# The record of a `make test` that has run already. With it, `make test-all` runs only the remaining tests.
SKIP_PASSED ?=
# An area of the long tests, from tests/long.tsv. When empty, all of them.
AREA ?=
# Each target records the outcomes and the times of its tests here.
TIMES_DIR := build/test-times
# The options need "=". Otherwise pytest takes an existing file for a test path, and does not load tests/conftest.py.
PYTEST = $(BIN)/python -m pytest $(if $(LONG),,--record-times=$(TIMES_DIR)/$@.tsv) \
  $(if $(SKIP_PASSED),--skip-passed=$(SKIP_PASSED))
CLUSTER_TOOL := hack/cluster/cluster

# The demos need only a third of the development dependencies, and run on the newest Python.
DEMO_VENV := .venv-demo

# Number of seeds that the simulators run.
SEEDS ?= 20
# Benchmarks to run, for example town,latency. When empty, all except `memory`, which takes an hour.
BENCH ?=
# Cases of the benchmark `wan`, for example burst,commit-lease. When empty, all of them.
export WAN_CASES ?=
# QUICK=1 runs only the tests of `make test`, and benchmarks so small that their figures mean nothing.
QUICK ?=
# Fuzzer limits: the number of inputs per decoder, and the total time (0 for no limit).
COUNT ?= 100000
SECONDS ?= 0
# The time limit of `make long`, which has none by default, or the duration of a black-box test.
MINUTES ?=
# Number of validators of a black-box test.
NODES ?= 4
# Processes for the unit tests and the simulator, for example auto; one when empty.
PROCESSES ?=
# Arguments for pytest, for example: make unit ARGS='-k codec -x'
ARGS ?=
# LONG=1 runs the tests marked long, and no others.
LONG ?=
QUICK_TESTS := quick and not slow
CHOICE = -m '$(if $(LONG),long,$(if $(QUICK),$(QUICK_TESTS),not long))'

# Without cached bytecode, every pytest process spends half a minute rewriting the assertions of the tests.
unexport PYTHONDONTWRITEBYTECODE

##@ Try it
.PHONY: demo
demo: ## Run an example town on this machine, with a web UI, until Ctrl-C
	@hack/setup node $(DEMO_VENV)
	@$(DEMO_VENV)/bin/python hack/demo.py build/demo

.PHONY: demo-cluster
demo-cluster: ## A world on Kubernetes: act, verify, change keys, replay an alert; CLUSTER=current uses the cluster of your KUBECONFIG
	@hack/setup node $(DEMO_VENV)
	@PATH="$(abspath $(DEMO_VENV))/bin:$$PATH" VENV="$(abspath $(DEMO_VENV))" hack/demo-cluster.sh

##@ Check it
.PHONY: test
test: test-setup ## The quick tests of all parts; needs only Python
	@$(BIN)/python -m pytest -m '$(QUICK_TESTS)' --sim-seeds 1 --hypothesis-profile ci \
	  --record-times=$(TIMES_DIR)/test.tsv --numprocesses logical --maxprocesses 8 --dist worksteal $(ARGS)
	@echo 'These were the quick tests. `make test-all` runs the others too.'

.PHONY: budget
budget: ## List the test directories whose last run was over its budget
	@$(BIN)/python -m tests.budget $(TIMES_DIR)

.PHONY: times
times: ## List the cost of each test directory and of the most expensive files, and the age of the long tests
	@$(BIN)/python -m tests.budget --all $(TIMES_DIR)
	@$(BIN)/python -m tests.long --dry-run

CORES = $(shell getconf _NPROCESSORS_ONLN)
RUN_STAGES = SKIP_PASSED=$(abspath $(or $(SKIP_PASSED),$(TIMES_DIR)/test.tsv)) hack/stages
# One process more than cores, because the unit tests spend a fifth of their time waiting.
FIRST_STAGES = static $(if $(SKIP_PASSED),,test) "unit PROCESSES=$$(($(CORES) + 1))"
CLUSTER_STAGES = cluster-images cluster e2e
# The tests of real processes often wait, so they run in lanes, and the simulators fill the gaps. The unit tests run
# before them: an idle cluster or world uses CPU time too, and would run for longer.
LANE_PROCESSES = PROCESSES=$$((($(CORES) + 1) / 2))
OTHER_LANES = --lane process-tests --lane browser-tests "previous-release $(LANE_PROCESSES)" newest-python \
  --lane compat chart other-engines "simulation $(LANE_PROCESSES) SEEDS=$(SEEDS)"
test-all test-without-cluster: SEEDS = 8

.PHONY: test-all
test-all: ## Lint, types and all tests except the long ones; needs root, Go and micromamba, or Docker and kind
	@$(CLUSTER_TOOL) check
	@$(MAKE) setup kubernetes-tools REQUIRE=1
	@$(RUN_STAGES) $(FIRST_STAGES) --lane $(CLUSTER_STAGES) $(OTHER_LANES)

.PHONY: test-without-cluster
test-without-cluster: ## The stages of `make test-all` that need no cluster
	@$(MAKE) setup kubernetes-tools REQUIRE=1
	@$(RUN_STAGES) $(FIRST_STAGES) $(OTHER_LANES)

.PHONY: test-with-cluster
test-with-cluster: ## The other stages of `make test-all`
	@$(CLUSTER_TOOL) check
	@$(MAKE) setup kubernetes-tools REQUIRE=1
	@hack/stages $(CLUSTER_STAGES)

LONG_TESTS = $(BIN)/python -m tests.long $(if $(AREA),--area=$(AREA)) $(if $(MINUTES),--minutes=$(MINUTES))

.PHONY: long
# The fault injection on Kubernetes needs direct access to the nodes, which kind does not give.
long: export CLUSTER_PROVIDER = local
ifeq ($(AREA)$(MINUTES),)
# A release is tested with the newest Kubernetes, which only the build from source has.
long: export CLUSTER_BUILD = source
endif
long: setup ## The tests that `make test-all` leaves out; MINUTES=20 for the stalest ones, AREA=keys for one area
	@$(LONG_TESTS) --dry-run
	@$(CLUSTER_TOOL) check
	@$(MAKE) kubernetes-tools old-sqlite minio cluster-build REQUIRE=1
	@VENV=$(VENV) hack/other-engines
	@$(LONG_TESTS)

.PHONY: check
check: setup ## Lint, types and the quick tests
	@hack/stages static test

.PHONY: lint
lint: setup ## Style, formatting, import contracts, generated files
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/lint-imports --no-logo
	@$(BIN)/python hack/generate-resources --check
	@$(BIN)/python hack/generate-docs --check
	@$(BIN)/python hack/generate-js --check

.PHONY: format
format: setup ## Format the code and regenerate the generated files
	@$(BIN)/ruff check --fix
	@$(BIN)/ruff format
	@$(BIN)/python hack/generate-resources
	@$(BIN)/python hack/generate-docs
	@$(BIN)/python hack/generate-js

.PHONY: docs
docs: setup ## Build the manual into build/site, and fail on dead links; SERVE=1 serves it at http://127.0.0.1:8000
	@$(BIN)/mkdocs $(if $(SERVE),serve,build)

.PHONY: snapshots
snapshots: setup kubernetes-tools ## Regenerate the snapshots of messages; ARGS=tests/unit/operator for one directory
	@$(BIN)/python -m pytest --snapshot-update $(or $(ARGS),$$(git grep -l --untracked -w text_snapshot -- '*/test_*.py'))

.PHONY: types
types: setup ## mypy, strict, for all source; tests need no types
	@$(BIN)/mypy

.PHONY: static
static: setup ## Lint, types and the manual, at the same time
	@$(MAKE) --jobs=2 --output-sync types lint docs

.PHONY: unit
unit: setup ## Tests without processes, sockets or clusters
	@$(PYTEST) tests/unit $(CHOICE) $(if $(PROCESSES),--numprocesses $(PROCESSES) --dist worksteal) $(ARGS)

.PHONY: compat
compat: setup ## Open the data that past releases have stored
	@$(PYTEST) tests/compat $(CHOICE) $(ARGS)

.PHONY: previous-release
previous-release: setup kubernetes-tools ## Run the examples of the previous release's manual against the current code
	@$(PYTEST) tests/previous_release --numprocesses=$(or $(PROCESSES),auto) --dist=worksteal $(ARGS)

.PHONY: fuzz
fuzz: setup ## Mutated inputs for every decoder; COUNT=100000 for each, or SECONDS=60 for all, ARGS='--seed 7'
	@PYTHONPATH=hack $(BIN)/python -m tests.unit.fuzz.run --count $(COUNT) --seconds $(SECONDS) $(ARGS)

.PHONY: simulation
simulation: setup ## The seeded simulator; SEEDS=1000 for more, ARGS='--sim-seed 7' for one
	@$(PYTEST) tests/simulation --sim-seeds $(SEEDS) $(CHOICE) $(if $(PROCESSES),--numprocesses $(PROCESSES)) $(ARGS)

.PHONY: simulate
simulate: setup ## Simulated worlds on all cores: SEEDS=1000 FROM=0; or one: SEED=7 TRACE=1 SHRINK=1
	@$(BIN)/python -m tests.simulation $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) \
	  $(if $(FROM),--from $(FROM)) $(if $(TRACE),--trace $(TRACE)) $(if $(SHRINK),--shrink) $(if $(BUG),--bug $(BUG)) $(ARGS)

.PHONY: simulate-nodes
simulate-nodes: setup ## Simulated worlds of whole nodes on all cores: SEEDS=1000 FROM=0; or the history of one: SEED=7
	@$(BIN)/python -m tests.simulation.nodes $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) \
	  $(if $(FROM),--from $(FROM)) $(if $(BUG),--bug $(BUG)) $(ARGS)

.PHONY: simulate-backups
simulate-backups: setup ## Random stops, copies and restores on all cores: SEEDS=300 FROM=0; or one: SEED=7 TRACE=1
	@$(BIN)/python -m tests.simulation.nodes.backups $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) \
	  $(if $(FROM),--from $(FROM)) $(if $(TRACE),--trace $(TRACE)) $(if $(BUG),--bug $(BUG)) $(ARGS)

.PHONY: simulate-control
simulate-control: setup ## Random edits of a World on all cores: SEEDS=500 FROM=0; or one: SEED=7 TRACE=1 SHRINK=1
	@$(BIN)/python -m tests.simulation.control $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) \
	  $(if $(FROM),--from $(FROM)) $(if $(TRACE),--trace $(TRACE)) $(if $(SHRINK),--shrink) $(if $(BUG),--bug $(BUG)) $(ARGS)

.PHONY: mutations
mutations: setup ## Inject each known bug into the simulators, and report how many seeds detect it
	@$(BIN)/python -m tests.simulation --mutations
	@$(BIN)/python -m tests.simulation.nodes --mutations
	@$(BIN)/python -m tests.simulation.nodes.backups --mutations
	@$(BIN)/python -m tests.simulation.control --mutations

.PHONY: integration
integration: setup kubernetes-tools old-sqlite ## Real processes, disks and sockets on loopback
	@$(PYTEST) tests/integration $(CHOICE) $(ARGS)

# `make test-all` runs `make integration` in two parts, in different lanes.
BROWSER_TESTS = $(sort $(shell grep -rl --include='test_*.py' tests.browser tests/integration))

.PHONY: browser-tests
browser-tests: setup
	@$(PYTEST) $(BROWSER_TESTS) $(CHOICE) $(ARGS)

.PHONY: process-tests
process-tests: setup kubernetes-tools old-sqlite
	@$(PYTEST) tests/integration $(addprefix --ignore=,$(BROWSER_TESTS)) $(CHOICE) $(ARGS)

.PHONY: newest-python
newest-python: setup ## Install the project on the newest Python and run a world
	@$(PYTEST) tests/install --ignore=tests/install/test_other_engines.py $(CHOICE) $(ARGS)

.PHONY: oldest-dependencies
oldest-dependencies: setup kubernetes-tools ## The quick tests, with the oldest dependencies that pyproject.toml allows
	@VENV=$(VENV) hack/oldest-dependencies .venv-oldest
	@.venv-oldest/bin/python -m pytest -m '$(QUICK_TESTS)' --sim-seeds 1 --hypothesis-profile ci $(ARGS)

.PHONY: other-engines
other-engines: setup ## Replay a world on 64-bit ARM, which qemu emulates, and with other builds of wasmtime
	@VENV=$(VENV) hack/other-engines
	@$(PYTEST) tests/install/test_other_engines.py $(CHOICE) $(ARGS)

.PHONY: blackbox
blackbox: setup ## Run real processes under faults and check their history: MINUTES=30 SEED=1 NODES=4, ARGS='--kinds kill,split'
	@$(BIN)/python -m tests.integration.blackbox --minutes $(or $(MINUTES),30) --seed $(or $(SEED),1) --nodes $(NODES) $(ARGS)

.PHONY: soak
soak: setup ## Check that gateways do not grow: 8 processes, 5 % of packets lost, a restart every 20 s, MINUTES=30
	@$(BIN)/python -m tests.integration.blackbox --minutes $(or $(MINUTES),30) --seed $(or $(SEED),1) --nodes $(NODES) \
	  --gateways 4 --loss 5 --restart-every 20 --patience 60 $(ARGS)

.PHONY: handover
handover: COUNT = 50
handover: setup ## Measure the gap between blocks when the leader is transferred, stopped (SIGTERM) and killed, COUNT=50 times each
	@$(BIN)/python -m tests.integration.blackbox --handover $(COUNT) --minutes $(or $(MINUTES),30) --seed $(or $(SEED),1) --nodes $(NODES) $(ARGS)

.PHONY: chart
chart: setup kubernetes-tools ## The Helm chart and the CRDs against an API server, without a cluster
	@$(PYTEST) tests/chart $(CHOICE) $(ARGS)

.PHONY: cluster
cluster: setup cluster-build ## The local cluster tool
	@$(PYTEST) tests/cluster $(CHOICE) $(ARGS)

.PHONY: e2e
e2e: setup cluster-build ## The whole product on a local Kubernetes of its own
	@$(PYTEST) tests/e2e $(CHOICE) $(ARGS)

.PHONY: bench
bench: setup ## Measure the results in the manual and the README; BENCH=town,latency for some rows, QUICK=1 for a smoke test
	@$(BIN)/python -m tests.bench --only "$(BENCH)" $(if $(QUICK),--quick)

##@ Local cluster
.PHONY: cluster-build
cluster-build: ## Install or compile the Kubernetes components, once (about 3 minutes, or 15 without micromamba)
	@$(CLUSTER_TOOL) build

.PHONY: cluster-up
cluster-up: ## Start a local Kubernetes
	@$(CLUSTER_TOOL) up

.PHONY: cluster-down
cluster-down: ## Stop the local Kubernetes and clean up after it
	@$(CLUSTER_TOOL) down

.PHONY: images
images: ## Build the images of the node and the operator
	@$(CLUSTER_TOOL) image node operator

# The builds download much, so they get a second attempt. A test never does.
.PHONY: cluster-images
cluster-images:
	@$(MAKE) cluster-build images || $(MAKE) cluster-build images

.PHONY: release
release: setup cluster-build ## Build all release artifacts in dist/VERSION: packages, images, chart, checksums
	@hack/release

##@ Housekeeping
.PHONY: setup
setup: ## Set up the development environment and its system packages; a no-op when up to date
	@hack/setup dev $(VENV)

.PHONY: test-setup
test-setup:
	@hack/setup test $(VENV)

.PHONY: kubernetes-tools
kubernetes-tools: setup ## Install kube-apiserver, etcd and helm for the tests, if micromamba is available
	@$(BIN)/python hack/kubernetes-tools $(if $(REQUIRE),--require)

.PHONY: old-sqlite
old-sqlite: ## Install the oldest supported SQLite for the tests, if micromamba is available
	@hack/old-sqlite

.PHONY: minio
minio: ## Install MinIO for the long backup tests, if micromamba is available
	@hack/minio

.PHONY: screenshot
screenshot: setup ## Take the screenshots of the README and the manual again; needs Chromium
	@$(BIN)/python hack/screenshot

.PHONY: lock
lock: setup ## Resolve the dependencies again; ARGS=--upgrade for the newest
	@hack/lock $(ARGS)

.PHONY: clean
clean: ## Remove environments and caches, but keep worlds and clusters
	@rm -rf .venv .venv-demo .venv-oldest build dist .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis

.PHONY: help
help: ## Show this list
	@awk 'BEGIN {FS = ":.*## "} \
	  /^##@/ {printf "\n%s\n", substr($$0, 5)} \
	  /^[a-z0-9-]+:.*## / {printf "  make %-20s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
