# heliofs: `make demo` shows it working, `make test` tests it. `make help` lists the common targets.
# What users install and what measures uses the release profile. Tests, the demo and lint use the dev profile.

SHELL := /bin/bash
export CARGO_TARGET_DIR ?= $(CURDIR)/target
TOOLS := $(or $(HELIOFS_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/heliofs)/tools
COMMON := demo build install package test test-all test-chaos lint docs semver model bench help-all
FORMAT_HELP := sed -E 's/^([a-z-]+):.*\#\# (.*)/  make \1\t\2/' | expand -t 24

.DEFAULT_GOAL := help
.PHONY: help help-all demo demo-edge test test-all test-chaos test-long test-upgrade test-kernels test-kubernetes docs \
	build install package wheel test-python suites suites-objects chaos histories differential databases simulate model \
	planted bench lint semver deny

help: ## List the common targets
	@for target in $(COMMON); do grep -h "^$$target:.*## " $(MAKEFILE_LIST); done | $(FORMAT_HELP)

help-all: ## List all targets, including the long tests
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | $(FORMAT_HELP)

demo: ## Show a cluster surviving a leader failure, a recovery and a regional failover
	@scripts/demo

demo-edge: ## Show mounts 100 ms from their bucket sharing a proxy cache
	@scripts/demo-edge

test: ## Run the first tier of tests, which covers every main feature (ONLY=mount::locks selects any tests)
	@$(if $(ONLY),scripts/test $(ONLY),scripts/test --first-tier)

test-all: ## Run both tiers of tests, as root
	@scripts/test $(ONLY)

test-chaos: ## Run the fault injection tests, which need an idle machine
	@scripts/test --chaos

test-long: ## The soak and scale tests at full length; ONLY=caps, churn, faults, fuzz, power-cuts, promotion-pause, soak, token-trials or wipes: one larger test
	@scripts/test-long $(ONLY)

test-upgrade: ## Upgrade a cluster, its mirror and their mounts under load, as root; FROM=PROGRAM: the earlier release; HELIOFS=PROGRAM
	@[[ -n '$(FROM)' ]] || { echo "error: name the program of an earlier release with FROM=PROGRAM" >&2; exit 1; }
	@scripts/setup upgrade
	$(if $(HELIOFS),,cargo build --release --locked -p heliofs)
	@python3 -m unittest discover --quiet -s jepsen/upgrade -t jepsen
	@PYTHONPATH=jepsen python3 -m upgrade $(FROM) $(or $(HELIOFS),$(CARGO_TARGET_DIR)/release/heliofs)

test-kernels: ## The differential workload and the hand-off tests on Debian's Linux 6.1 and 6.12, emulated; KERNELS=6.1, SHORT=1, SEED=N
	@SEED=$(SEED) scripts/test-kernels $(if $(SHORT),--short) $(KERNELS)

test-kubernetes: ## The Helm chart and the CSI driver on a real single-node Kubernetes, as root; IPV6=1: with only IPv6; HELIOFS=PROGRAM: one that is built
	@scripts/test-kubernetes

docs: ## Regenerate the pages in docs/reference
	@HELIOFS_UPDATE_DOCS=1 scripts/test reference::

build: ## Build the optimized binary
	@scripts/setup build
	cargo build --release --locked -p heliofs

install: ## Build and install under PREFIX (default /usr/local)
	@[[ -n '$(DESTDIR)' || -w /sbin ]] || { echo "error: make install needs root; make build does not" >&2; exit 1; }
	@$(MAKE) --no-print-directory build
	@folder=$$(mktemp -d) && packaging/assemble $(CARGO_TARGET_DIR)/release/heliofs $$folder && \
		PREFIX=$(PREFIX) DESTDIR=$(DESTDIR) $$folder/install.sh && rm -r $$folder

package: ## Build a Debian package, an RPM and a tarball in dist/ (HELIOFS=PROGRAM skips the build)
	@scripts/setup package
	$(if $(HELIOFS),,@scripts/setup build)
	$(if $(HELIOFS),,cargo build --release --locked -p heliofs)
	@packaging/package $(if $(LOCAL),--local) $(or $(HELIOFS),$(CARGO_TARGET_DIR)/release/heliofs)

wheel: ## Build the Python package in dist/
	@scripts/setup wheel
	$(TOOLS)/maturin/bin/maturin build --release --manifest-path heliofs/python/Cargo.toml --out $(or $(DIST),dist)

test-python: ## Install the Python package into an empty environment and test it; WHEEL=FILE: one that is built
	@scripts/test-python

suites: ## pjdfstest, fsx, stress-ng and dbench on a real mount; REDUCED=1: in three minutes; WRITEBACK=1, ENCODED=1, DEFERRED=1: with --writeback, with codecs, with --deferred
	@scripts/suites $(if $(REDUCED),--reduced) $(if $(WRITEBACK),--writeback) $(if $(ENCODED),--encoded) $(if $(DEFERRED),--deferred) $(if $(DIR_SYNC),--dir-sync) $(SUITES)

suites-objects: ## Suites and clients of S3 and Swift against a gateway, over TLS; SUITES=clients: only one
	@scripts/suites-objects $(SUITES)

chaos: ## Run every fault with three seeds, then faults on a mirror; resumable; JOBS=2: two runs at once; ONLY=production or kills: other runs
	@scripts/chaos $(ONLY)

histories: ## Random sequences of promotions, recoveries and rollbacks, as root; TIME=600 seconds or SEEDS=N, JOBS=2, SEED=first, REPLAY="STEPS", HELIOFS=PROGRAM
	@scripts/setup test
	$(if $(HELIOFS),,cargo build --release --locked -p heliofs)
	@python3 -m unittest discover --quiet -s jepsen/histories -t jepsen
	@PYTHONPATH=jepsen python3 -m histories $(or $(HELIOFS),$(CARGO_TARGET_DIR)/release/heliofs) $(if $(TIME),--time $(TIME)) \
		$(if $(SEEDS),--seeds $(SEEDS)) $(if $(SEED),--seed $(SEED)) $(if $(JOBS),--jobs $(JOBS)) $(if $(REPLAY),--replay '$(REPLAY)') $(FLAGS)

differential: ## Random system calls on three mounts under faults, compared with a local directory, as root; TIME=300 seconds, SEED=N, HELIOFS=PROGRAM
	@scripts/setup differential
	$(if $(HELIOFS),,cargo build --release --locked -p heliofs)
	@python3 -m unittest discover --quiet -s jepsen/differential -t jepsen
	@PYTHONPATH=jepsen python3 -m differential $(or $(HELIOFS),$(CARGO_TARGET_DIR)/release/heliofs) \
		$(if $(TIME),--time $(TIME)) $(if $(SEED),--seed $(SEED)) $(FLAGS)

databases: ## PostgreSQL and SQLite on mounts under faults, with every acknowledged row checked, as root; TIME=300 seconds, SEED=N, HELIOFS=PROGRAM
	@scripts/setup databases
	$(if $(HELIOFS),,cargo build --release --locked -p heliofs)
	@python3 -m unittest discover --quiet -s jepsen/databases -t jepsen
	@PYTHONPATH=jepsen python3 -m databases $(or $(HELIOFS),$(CARGO_TARGET_DIR)/release/heliofs) \
		$(if $(TIME),--time $(TIME)) $(if $(SEED),--seed $(SEED)) $(FLAGS)

simulate: ## Leaders and mounts in simulated time, under faults; SEEDS=100000 for more schedules
	@scripts/setup build
	cargo build --release --locked -p heliofs-simulation
	$(CARGO_TARGET_DIR)/release/simulate --seeds $(or $(SEEDS),10000)

model: ## Check every state of the delegation model, which takes minutes
	python3 jepsen/model/holder.py --all

planted: ## Check that fault injection finds each planted bug; BUGS="NAME…" selects bugs
	@scripts/planted $(BUGS)

bench: ## Compare performance with JuiceFS as root (ONLY="large fleet" selects groups and other benchmarks)
	@benches/run $(ONLY)

lint: ## Check formatting and run the linters
	@scripts/lint

semver: ## Check the public Rust API against the last release
	@scripts/semver

deny: ## Checks the licences and sources of all dependencies, and the banned ones
	@scripts/setup deny
	PATH=$$PATH:$(TOOLS)/cargo/bin cargo deny --locked check licenses bans sources

# Former names, which `make help-all` does not list.
caps faults fuzz promotion-pause soak token-trials wipes: ; @scripts/test-long $@
chaos-production kills: ; @scripts/chaos $(@:chaos-%=%)
bench-backup bench-edge bench-failover bench-handoff bench-mirror bench-pack bench-python: ; @benches/run $(@:bench-%=%)
bench-objects: ; @benches/run objects-memory objects
bench-fleet: ; @ROWS='$(ONLY)' benches/run fleet
churn: ; @$(if $(ONLY)$(MINUTES),,scripts/test-long churn &&) benches/run $(if $(MINUTES),requests,aging)
