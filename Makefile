# Two commands do everything on a fresh machine: `make demo` and `make test`.
SHELL := /bin/bash
CARGO_TARGET_DIR ?= $(CURDIR)/target
export CARGO_TARGET_DIR
RATE ?= 10
NODES ?= 1
HTTP ?= 127.0.0.1:7070
TARGET ?= events
MINUTES ?= 5
CLICKHOUSE ?= 25.8
BIN_DIR ?= $(or $(CARGO_HOME),$(HOME)/.cargo)/bin

.PHONY: help demo install quick sql test test-tools test-binaries fmt lint alert-rules unit api-fuzz kafka clickhouse-cluster build dashboard dashboard-test dashboard-e2e deny fuzz fuzz-merge setup oracle flights-year chaos chaos-history chaos-figures clean-demo sim seeds planted

help: ## What there is
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*##/\t/' | expand -t 16

setup: ## Install what a fresh Debian machine with Rust lacks (compiler, rustfmt, clippy)
	@ops/setup.sh

# Cargo compiles the node again when the dashboard inside it has changed.
dashboard: setup ## Build the dashboard (dashboard/dist), which goes into the binary
	ops/dashboard.sh build
export TALLYMESH_DASHBOARD = $(shell cat dashboard/dist/.sources 2>/dev/null)

# SQL is built while the demo runs already; /v1/sql says so until it is there.
demo: export TALLYMESH_QUERY__NAMED_DIR ?= $(CURDIR)/ops/examples/queries
demo: quick ## Build, start a node (NODES=3: a fleet) with live sample traffic, print the dashboard's URL
	@nice -n 10 $(SQL) --quiet > $(CARGO_TARGET_DIR)/demo/sql.log 2>&1 & building=$$!; trap '{ pkill -P $$building; kill $$building; } 2> /dev/null || true' EXIT; \
		$(CARGO_TARGET_DIR)/demo/tallymesh demo --nodes $(or $(NODES),1) --rate $(RATE) --http $(HTTP) --ends-with $$$$

SQL = cargo build --profile demo --locked --package tallymesh-sql
sql: setup ## Build the program that answers SQL, as `make demo` does by itself
	$(SQL)

install: quick sql ## Put the binaries that `make demo` built where Cargo puts programs (BIN_DIR=/usr/local/bin: elsewhere)
	install -D $(CARGO_TARGET_DIR)/demo/tallymesh $(BIN_DIR)/tallymesh
	install -D $(CARGO_TARGET_DIR)/demo/tallymesh-sql $(BIN_DIR)/tallymesh-sql
	@echo "$(BIN_DIR)/tallymesh is installed: try \`tallymesh serve\`"

# Lighter than a release build; what is left out is in node/Cargo.toml. `make build` makes what to run in production.
quick: dashboard
	cargo build --profile demo --no-default-features --locked --package tallymesh-node

# Each step of the build has something beside it, so that no core waits.
test: setup fmt dashboard ## Format check, lints with warnings denied, every test
	$(MAKE) --no-print-directory -j test-tools dashboard-test test-binaries
	$(MAKE) --no-print-directory -j dashboard-e2e lint alert-rules
	$(MAKE) --no-print-directory unit

# Every command of `make test` names the same packages and features. Cargo compiles shared dependencies once for each set of features that it is asked for.
ALL = --workspace --locked --features tallymesh-chaos-tests/planted-bugs,tallymesh-node/chaos
test-binaries lint unit oracle seeds planted flights-year: export RUSTC_WORKSPACE_WRAPPER = $(CURDIR)/ops/lint.sh
# Huge pages save the compiler about 6 % of its time where Linux gives them only on request.
ifneq ($(wildcard /sys/kernel/mm/transparent_hugepage),)
test-binaries lint: export MALLOC_CONF = thp:always,metadata_thp:always
endif

fmt:
	cargo fmt --all --check

test-tools:
	@for tool in promtool s3 duckdb clickhouse browser; do ops/setup.sh --$$tool || exit; done

# With one small test, Cargo chooses the features that the other tests need, too.
test-binaries: dashboard
	cargo build $(ALL) --bins --test corpus

lint: test-binaries ## Compile everything, with Clippy and rustdoc; no circles between modules
	ops/circles.py
	nice -n 19 cargo build $(ALL) --all-targets

alert-rules: test-tools ## The alert rules for Prometheus fire when they should, and only then
	$(TALLYMESH_PROMTOOL) test rules ops/grafana/alerts.test.yaml

dashboard-test: dashboard
	ops/dashboard.sh check
	ops/dashboard.sh test

dashboard-e2e: test-tools test-binaries ## The dashboard in a browser, against a node of the debug build
	ops/dashboard.sh e2e

# A test that needs one of these programs fails where it is not there.
unit alert-rules: export TALLYMESH_PROMTOOL = $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tallymesh-promtool/promtool
unit: export TALLYMESH_MOTO = $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tallymesh-moto/bin/moto_server
unit: export TALLYMESH_DUCKDB = $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tallymesh-duckdb/bin/python
unit: export TALLYMESH_SQL = $(CARGO_TARGET_DIR)/debug/tallymesh-sql
# `make sim` runs thousands of seeds, and checks that they reach every kind of fault.
unit: export TALLYMESH_SIM_SEEDS ?= 20
# `make seeds` runs these in full.
unit: export TALLYMESH_SIM_TWICE ?= 3
unit: export FOUNDING_SEEDS ?= 400
# nextest runs the tests of all crates side by side, which is quicker; two to a core, because many wait for time-outs and elections. Without it Cargo runs them.
NEXTEST = cargo nextest run --config-file ops/nextest.toml --test-threads $(shell echo $$((2 * $$(getconf _NPROCESSORS_ONLN))))
RUN_TESTS = $(if $(shell command -v cargo-nextest),$(NEXTEST),cargo test)
# ops/setup.sh has ClickHouse for x86_64 only.
SKIP = $(if $(TALLYMESH_CLICKHOUSE)$(filter x86_64,$(shell uname -m)),,--skip clickhouse)
unit: test-tools test-binaries ## The tests in Rust: make unit ONLY=funnel runs those with that word in their name
	$(RUN_TESTS) $(ALL) --tests -- $(ONLY) $(SKIP)

deny: ## Licences, duplicate and banned crates, sources (installs cargo-deny when it is missing)
	command -v cargo-deny >/dev/null || cargo install cargo-deny --version 0.20.2 --locked --debug
	cargo deny --all-features check bans licenses sources

api-fuzz: ## Requests made from /openapi.json against a node: no fault, no undocumented answer (needs PyPI the first time)
	@ops/api-fuzz/run.sh

kafka: ## Producers that people have (kafkajs, librdkafka, kafka-python, kcat) against a node that is killed: make kafka CASE=kafkajs
	@ops/kafka/run.sh $(CASE)

clickhouse-cluster: export CHDB_DIR = $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tallymesh-clickhouse-$(CLICKHOUSE)
clickhouse-cluster: test-binaries ## Export to a real ClickHouse cluster whose servers fail: make clickhouse-cluster CASE=replica_down CLICKHOUSE=24.8
	@ops/setup.sh --clickhouse-cluster $(CLICKHOUSE)
	python3 -B ops/clickhouse/test/run.py $(CARGO_TARGET_DIR)/debug/tallymesh $(CASE)

oracle: ## Random nodes against a plain count: make oracle WORLDS=1000 (SEED=7 WORLDS=1 repeats one)
	TALLYMESH_ORACLE_WORLDS=$(or $(WORLDS),200) $(if $(SEED),TALLYMESH_ORACLE_SEED=$(SEED)) \
		cargo test $(ALL) --tests --quiet -- answers_of_a_whole_node --nocapture

chaos: build ## A fleet under faults for minutes, then the machine's own faults as root: make chaos MINUTES=30 SEED=7 NODES=3
	@ops/setup.sh --chaos
	@ops/setup.sh --clickhouse
	@ops/setup.sh --s3
	@ops/setup.sh --duckdb
	$(CARGO_TARGET_DIR)/release/tallymesh chaos --minutes $(MINUTES) --nodes $(or $(NODES),3) $(if $(SEED),--seed $(SEED))
	$(CARGO_TARGET_DIR)/release/tallymesh chaos --minutes $(MINUTES) --nodes $(or $(NODES),3) $(if $(SEED),--seed $(SEED)) --store
	python3 -B chaos-tests/model.py $(CARGO_TARGET_DIR)/release/tallymesh --steps 200 $(if $(SEED),--seed $(SEED))
	python3 -B chaos-tests/model.py $(CARGO_TARGET_DIR)/release/tallymesh --steps 100 $(if $(SEED),--seed $(SEED)) --nodes 3
	python3 -B chaos-tests/model.py $(CARGO_TARGET_DIR)/release/tallymesh --steps 30 $(if $(SEED),--seed $(SEED)) --nodes 5 --often recover_from_behind
	TALLYMESH_BIN=$(CARGO_TARGET_DIR)/release/tallymesh \
		cargo test --locked --package tallymesh-chaos-tests --test fleet -- machine:: --ignored --nocapture --test-threads=1
	TALLYMESH_BIN=$(CARGO_TARGET_DIR)/release/tallymesh TALLYMESH_DUCKDB=$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tallymesh-duckdb/bin/python \
		cargo test --locked --package tallymesh-chaos-tests --test fleet -- all_faults:: external:: membership:: --ignored --nocapture $(SKIP)
	$(MAKE) --no-print-directory seeds planted

# An upgrade has no full disks, because older builds stay stopped after one.
chaos-history: build ## History in SeaweedFS, with full disks, as root; OLD upgrades from that build instead: make chaos-history MINUTES=10 OLD=./tallymesh-old
	@ops/setup.sh --seaweedfs
	@ops/setup.sh --duckdb
	$(CARGO_TARGET_DIR)/release/tallymesh chaos --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) --store seaweedfs \
		$(if $(OLD),--upgrade-from $(abspath $(OLD)) --faults upgrade,--small-disks --faults disk-full) \
		--faults damage,kill-leader,store-errors,store-slow,store-lost-answers,store-denied,store-away,store-cut-off

chaos-figures: build ## Failover figures; the machine must do nothing else: make chaos-figures TIMES=60
	TALLYMESH_BIN=$(CARGO_TARGET_DIR)/release/tallymesh $(if $(TIMES),TALLYMESH_CHAOS_TIMES=$(TIMES)) \
		cargo test --locked --package tallymesh-chaos-tests --test fleet -- failover_times hot_events --ignored --nocapture --test-threads=1

sim: ## Seeds of the simulated fleet on all cores: make sim SEEDS=5000 FROM=0 (SEEDS=1 FROM=7 TRACE=1 tells one in full)
	TALLYMESH_SIM_SEEDS=$(or $(SEEDS),2000) TALLYMESH_SIM_FROM=$(or $(FROM),0) TALLYMESH_SIM_TRACE=$(or $(TRACE),0) \
		CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_PROFILE_TEST_OPT_LEVEL=1 \
		cargo test --locked --package tallymesh-chaos-tests --test sim nothing_is_lost -- --nocapture

# Tests are chosen by name: with `--test sim`, Cargo may compile the dependencies a second time.
SEEDED = twice_in_any_seed what_one_disk_forgot same_seed_is_the_same_run one_cluster_forms_despite
seeds: ## All seeds of the tests of which `make test` runs only the first ones
	@found=$$(cargo test $(ALL) --tests --quiet -- --list $(SEEDED)) && for name in $(SEEDED); do \
		case "$$found" in *$$name*) ;; *) echo "no test has $$name in its name" >&2; exit 1;; esac; done
	cargo test $(ALL) --tests --quiet -- $(SEEDED)
	$(MAKE) --no-print-directory oracle WORLDS=20

planted: ## The simulation catches every bug that is planted on purpose: make planted (BUG=VoteNotPersisted for one)
	$(if $(BUG),TALLYMESH_SIM_BUG=$(BUG)) cargo test $(ALL) --tests --quiet -- planted:: --ignored --nocapture

fuzz: ## One fuzz target for minutes of CPU time: make fuzz TARGET=events|queries|batches|segments|wire MINUTES=5
	ops/fuzz/run.sh $(TARGET) $(MINUTES)

fuzz-merge: ## Keep the least of what a run found that covers as much: make fuzz-merge TARGET=events
	ops/fuzz/merge.sh $(TARGET)

flights-year: test-binaries ## The flights of a year through kills, then out of files alone: make flights-year FILE=flights.ndjson.gz
	TALLYMESH_FLIGHTS=$(abspath $(FILE)) cargo test $(ALL) --tests --quiet -- flights:: --nocapture
	@ops/setup.sh --s3
	@ops/setup.sh --duckdb
	@ops/setup.sh --clickhouse
	$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tallymesh-duckdb/bin/python ops/lake/flights.py $(CARGO_TARGET_DIR)/debug/tallymesh $(abspath $(FILE))

build: setup dashboard ## Release binary, optimised for production, with `tallymesh chaos`
	@ops/setup.sh --release
	cargo build --release --locked --package tallymesh-node --package tallymesh-sql --features tallymesh-node/chaos,tallymesh-node/kafka-tls

clean-demo: ## Forget the demo's data
	rm -rf ./tallymesh-data/demo
