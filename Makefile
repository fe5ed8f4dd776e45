# The few verbs a person types. `make up` and `make test` are the two that a newcomer needs.
SHELL := /bin/bash
# Where cargo builds, which its own settings may have moved.
TARGET := $(or $(CARGO_TARGET_DIR),$(shell cargo metadata --no-deps --format-version 1 2> /dev/null | sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'),target)
export CARGO_TARGET_DIR := $(TARGET)
CARAVEL := $(TARGET)/release/caravel
LAB := /var/lib/caravel-lab/default
IMAGES := /var/lib/caravel-lab/images
export CARAVEL LAB IMAGES
no_sabotage = ! grep -q CARAVEL_SABOTAGE $(1) || { echo "$(1) was built with the feature sabotage" >&2; exit 1; }

.PHONY: help build up down test test-release sim fuzz lint conformance bench chaos soak vm deps images package ui

help:
	@echo "make up     build, start a cluster on this machine, run nginx on it, show its answer; LAB_FLAGS=--isolated for no outside access"
	@echo "make down   stop that cluster and remove every trace of it"
	@echo "make test   everything that is tested, on a debug build; PARTS=e2e ONLY=network for less, LABS=N at a time"
	@echo "make test-release  the tests on real clusters, with the release program"
	@echo "make sim    the quorum on simulated time, SEEDS=500 seeds of faults (minutes)"
	@echo "make fuzz   mutated input for every parser, FUZZ_SECONDS=10 each"
	@echo "make lint   formatting, lints, licences"
	@echo "make conformance  Kubernetes' own suite: E2E_TEST=program E2E_IMAGES=directory FOCUS=pattern"
	@echo "make bench  speed beside a peer measured in the same run"
	@echo "make chaos  every fault under load, at length; ARGS='--kills 1000' for more"
	@echo "make soak   churn with kills and reboots for MINUTES=60; fails if anything leaks. YEARS=10 instead moves the daemons' clocks"
	@echo "make vm     install, upgrade, systemd, NFS, quotas and AppArmor in a virtual machine; ONLY=nfs for one scenario, VM_ACCEL=tcg (emulation, default) or kvm"
	@echo "make build  the release program: $(CARAVEL)"
	@echo "make package  a static program, its Debian package and an air-gap archive (AIRGAP_IMAGES='a.tar b.tar'), in $(PACKAGE)"
	@echo "make ui     rebuild the web UI's bundle; needs Node.js"

deps:
	@deploy/setup/install-packages build lab

build: deps
	@echo "==> building caravel (several minutes the first time)"
	cargo build --release --locked -p caravel
	@$(call no_sabotage,$(CARAVEL))
	@ls -lh $(CARAVEL)

images: deps
	@echo "==> images made from Debian packages, in $(IMAGES)"
	@deploy/images/make-images $(IMAGES)

up: build images
	@deploy/setup/up

down:
	@$(CARAVEL) lab down --dir $(LAB)

test: images
	@deploy/setup/install-packages test
	@tests/run-all

test-release: build
	@$(MAKE) test PROGRAM=$(CARAVEL) PARTS='e2e acceptance'

SEEDS ?= 500
sim: deps
	cargo run --profile sim --locked -p caravel-sim -- --seeds $(SEEDS) --twice 20 --jobs $(shell nproc)
	CARAVEL_SEEDS=50 cargo test --locked -p caravel-server workloads_keep

FUZZ_SECONDS ?= 10
FUZZ_SEED ?= $(shell date +%s)
# As in tests/run-all, so that the build of `make test` is reused.
TEST_BUILD := --workspace --locked --features caravel-sim/sabotage
fuzz: deps
	FUZZ_SECONDS=$(FUZZ_SECONDS) FUZZ_SEED=$(FUZZ_SEED) cargo test $(TEST_BUILD) --test fuzz -- --nocapture $(ONLY)

PACKAGE := $(TARGET)/package
package: deps
	rm -f $(PACKAGE)/{caravel,caravel_*.deb,caravel-*.tar.gz,SHA256SUMS}
	deploy/package/build-static $(PACKAGE)
	@$(call no_sabotage,$(PACKAGE)/caravel)
	@deploy/package/make-deb $(PACKAGE)/caravel $(PACKAGE)
	@deploy/package/make-archive $(PACKAGE)/caravel $(PACKAGE) $(AIRGAP_IMAGES)
	@cd $(PACKAGE) && sha256sum caravel caravel_*.deb caravel-*.tar.gz | tee SHA256SUMS

ui:
	@ui/build

lint:
	@deploy/setup/install-packages lint
	@tests/lint

conformance: build
	@tests/conformance/run

bench: build images
	@tests/bench/run
	@tests/bench/definitions
	@tests/bench/ui
	@tests/bench/neighbour

chaos: build images
	cargo build $(TEST_BUILD) --bin caravel-chaos
	@tests/chaos/long $(ARGS)

MINUTES ?= 60
soak: build images
	@deploy/setup/install-packages test
ifdef YEARS
	@PYTHONPATH=tests/soak python3 -B -m years $(YEARS) $(ARGS)
else
	@python3 -B tests/soak/soak.py $(MINUTES)
endif

vm: build images
	@deploy/vm/run
