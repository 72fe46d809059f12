# heliofs: `make demo` shows it working, `make test` tests it. `make help` lists the common targets.
# What users install and what measures uses the release profile. Tests, the demo and lint use the dev profile.

SHELL := /bin/bash
export CARGO_TARGET_DIR ?= $(CURDIR)/target
TOOLS := $(or $(HELIOFS_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/heliofs)/tools
# Separately, so that the harness tests exactly what users install.
BUILD_HARNESS := cargo build --release --locked -p heliofs && cargo build --release --locked -p heliofs-jepsen
COMMON := demo build install package test test-all test-chaos lint docs semver model bench help-all
FORMAT_HELP := sed -E 's/^([a-z-]+):.*\#\# (.*)/  make \1\t\2/' | expand -t 24

.DEFAULT_GOAL := help
.PHONY: bench-fleet wheel test-python bench-python help help-all build demo demo-edge test test-all test-chaos test-long docs semver deny suites suites-objects faults churn chaos chaos-production histories differential databases test-kernels kills simulate model wipes planted soak caps fuzz bench bench-quick bench-alone bench-objects bench-pack bench-edge bench-scale bench-failover bench-mirror bench-copy bench-backup bench-restore bench-console fill token-trials promotion-pause lint install package bench-handoff test-kubernetes

help: ## List the common targets
	@for target in $(COMMON); do grep -h "^$$target:.*## " $(MAKEFILE_LIST); done | $(FORMAT_HELP)

help-all: ## List all targets, including the long tests and the other benchmarks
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

test-long: ## The soak and scale tests at full length; `make test-all` runs short versions of them
	@scripts/test --long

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

faults: ## Each fault of an S3 server for a minute, under fsx and a checked load
	@scripts/faults

churn: ## How a volume ages, as root: random changes (OPERATIONS, LIVE_MIB), then everyday programs (ROUNDS); ONLY=aging, MINUTES=N: bucket requests, HELIOFS=PROGRAM
	@$(if $(ONLY)$(MINUTES),scripts/setup fleet,scripts/churn)
	@PYTHONPATH=benches python3 -m aging $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(MINUTES),--requests $(MINUTES)) $(if $(HELIOFS),--heliofs '$(HELIOFS)')

chaos: ## Run every fault with three seeds, then faults on a mirror; resumable; JOBS=2: two runs at once
	@scripts/setup test
	$(BUILD_HARNESS)
	$(CARGO_TARGET_DIR)/release/jepsen matrix --time 60 --seeds 3 --pause 100 --jobs $(or $(JOBS),1)
	$(CARGO_TARGET_DIR)/release/jepsen --dir chaos-runs/five matrix --time 60 --nodes 5 --pause 100 --jobs $(or $(JOBS),1) \
		--nemesis cut-leader,cut-followers,cut-link,power,members,combined
	$(CARGO_TARGET_DIR)/release/jepsen --dir chaos-runs/deferred matrix --deferred --time 60 --pause 100 --jobs $(or $(JOBS),1)
	HELIOFS_CHAOS_SECONDS=600 HELIOFS_CHAOS_HISTORY=$(CURDIR)/chaos-runs/mirror.jsonl \
		scripts/test --one mirror::chaos::

chaos-production: ## Operator actions and combined faults with all features, then ten random feature sets, a minute each; resumable; JOBS=2: two runs at once
	@scripts/setup test
	$(BUILD_HARNESS)
	$(CARGO_TARGET_DIR)/release/jepsen --dir chaos-runs/production --profile production matrix --time 60 --pause 300 --jobs $(or $(JOBS),1)
	$(CARGO_TARGET_DIR)/release/jepsen --dir chaos-runs/random --profile random matrix --time 60 --pause 300 --jobs $(or $(JOBS),1) \
		--nemesis combined --seeds 10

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

kills: ## Kill a thousand leaders under load, and report the latency of reads and writes
	@scripts/setup test
	$(BUILD_HARNESS)
	$(CARGO_TARGET_DIR)/release/jepsen run --nemesis kill-leaders --workload registers,names,counter,publish --faults 1000 --pause 50

simulate: ## Leaders and mounts in simulated time, under faults; SEEDS=100000 for more schedules
	@scripts/setup build
	cargo build --release --locked -p heliofs-simulation
	$(CARGO_TARGET_DIR)/release/simulate --seeds $(or $(SEEDS),10000)

model: ## Check every state of the delegation model, which takes minutes
	python3 jepsen/model/holder.py --all

wipes: ## A hundred times a proxy with dirty segments is killed and its disk wiped
	HELIOFS_WIPES=100 scripts/test --one proxy::writeback::nothing_is_lost

soak: ## Run deferred operations on two mounts for ten minutes while leaders fail
	HELIOFS_SOAK_SECONDS=600 scripts/test --one mount::directory_soak::

planted: ## Check that fault injection finds each planted bug; BUGS="NAME…" selects bugs
	@scripts/planted $(BUGS)

caps: ## Check that a mirror keeps its objects after it has fallen behind its log cap
	HELIOFS_CAP_MIB=256 scripts/test --one mirror::copy::a_mirror_away_past_its_cap

fuzz: ## A million rounds of decoding damaged segments and records
	FUZZ_ITERATIONS=1000000 scripts/test --one of_any_bytes

bench: ## Compare performance with JuiceFS as root (ONLY="large tree" selects groups)
	@scripts/setup bench
	@benches/compare $(ONLY)

bench-quick: ## heliofs beside JuiceFS, minutes; DEFERRED=1: with --deferred; OTHER=PROGRAM: beside another build
	@benches/quick

bench-alone: ## Making, appending to and removing 10,000 files where another mount has looked before; OTHER=PROGRAM: beside another build
	@benches/alone

bench-objects: ## Small PUTs, a large GET and a long listing, beside juicefs gateway
	@benches/objects-memory
	@benches/objects

bench-python: ## The Python package beside s3fs through the gateway; WHEEL=FILE: one that is built
	@benches/python

bench-pack: ## Requests to the bucket for 20,000 small files, heliofs beside JuiceFS
	@benches/pack

bench-edge: ## Objects from a proxy's disk, beside nginx with sendfile and the S3 server
	@benches/edge

bench-scale: ## Memory and disk of 5 million inodes; others' latencies beside huge removals
	@benches/scale

bench-failover: ## How long creates stand still when the leader is killed, or frozen
	@benches/failover

bench-fleet: ## 1,000 clients and 20 million files, as root; SCALE=0.1, ONLY="ROW…", FILES=N, KEEP=DIR, LOAD="NAME=VALUE…", NODE_CONFIG=FILE, OUT=FILE, HELIOFS=PROGRAM, HELIOFS_LOAD=PROGRAM
	@scripts/setup fleet
	@PYTHONPATH=benches python3 -m fleet $(ONLY) $(if $(SCALE),--scale $(SCALE)) $(if $(MOUNTS),--mounts $(MOUNTS)) \
		$(if $(SEED),--seed $(SEED)) $(if $(OUT),--out '$(OUT)') $(if $(HELIOFS),--heliofs '$(HELIOFS)') \
		$(if $(HELIOFS_LOAD),--heliofs-load '$(HELIOFS_LOAD)') $(if $(FILES),--files $(FILES)) $(if $(KEEP),--keep '$(KEEP)') \
		$(addprefix --load ,$(LOAD)) $(if $(NODE_CONFIG),--node-config '$(NODE_CONFIG)')

bench-handoff: ## How long programs wait while a mount is upgraded, or recovers from a crash
	@benches/handoff

token-trials: ## Check a thousand times that data is in the replica bucket after a wait for its consistency token
	HELIOFS_TOKEN_TRIALS=1000 scripts/test --one mirror::copy::a_token

promotion-pause: ## Check that a planned promotion over a 100 ms link pauses writes for at most 5 s
	HELIOFS_PAUSE_MAX_MS=5000 scripts/test --one mirror::promote::three_nodes

bench-copy: ## How fast objects are copied into a replica bucket by one worker and by two, over a link
	@benches/copy

bench-backup: ## What a backup costs of the create rate, and the time and memory that recovering a million files takes
	@benches/backup

bench-restore: ## restore --at beside cp -a from mount --at, for small and large files
	@benches/restore

fill: ## A volume of 10 GiB is copied into a replica bucket by two workers, and every byte compared
	@HELIOFS_BENCH_MIB=10240 HELIOFS_BENCH_RTT=50 HELIOFS_BENCH_THREADS=8 HELIOFS_BENCH_WORKERS=2 benches/copy

bench-mirror: ## How far a mirror is behind over links of 50, 150 and 300 ms, and how quickly it catches up
	@benches/mirror

bench-console: ## How long each page of the console takes to load with 1,000 sessions and 100 volumes
	@benches/console

lint: ## Check formatting and run the linters
	@scripts/lint

semver: ## Check the public Rust API against the last release
	@scripts/semver

deny: ## Checks the licences and sources of all dependencies, and the banned ones
	@scripts/setup deny
	PATH=$$PATH:$(TOOLS)/cargo/bin cargo deny --locked check licenses bans sources
