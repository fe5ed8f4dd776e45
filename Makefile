# The few verbs a person types. `make up` and `make test` are the two that a newcomer needs.
SHELL := /bin/bash
setting = $(shell source deploy/setup/env.bash && echo "$$$(1)")
export PATH := $(call setting,PATH)
export CARGO_BUILD_JOBS := $(call setting,CARGO_BUILD_JOBS)
export RUSTUP_HOME := $(call setting,RUSTUP_HOME)
export CARGO_HOME := $(call setting,CARGO_HOME)
AS_USER := deploy/setup/as-user
# Where cargo builds, which its own settings may have moved.
TARGET := $(or $(CARGO_TARGET_DIR),$(shell RUSTUP_AUTO_INSTALL=0 $(AS_USER) cargo metadata --no-deps --format-version 1 2> /dev/null | sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'),$(CURDIR)/target)
export CARGO_TARGET_DIR := $(TARGET)
CARAVEL := $(TARGET)/release/caravel
# `make up` runs a copy of the program, because builds replace the original.
LAB_PROGRAM := $(call setting,tools)/bin/caravel
# As in tests/run-all, so that the build of `make test` is reused.
TEST_BUILD := --workspace --locked --features caravel-sim/sabotage
LAB := /var/lib/caravel-lab/default
IMAGES := /var/lib/caravel-lab/images
export CARAVEL LAB IMAGES
# For `make package` and `make vm`: the architecture, and optionally a PROGRAM that is already built for it.
HOST_ARCH := $(subst x86_64,amd64,$(subst aarch64,arm64,$(shell uname -m)))
override ARCH := $(subst x86_64,amd64,$(subst aarch64,arm64,$(or $(ARCH),$(HOST_ARCH))))
FOREIGN := $(filter-out $(HOST_ARCH),$(ARCH))
no_test_hooks = grep -qE 'CARAVEL_(SABOTAGE|TEST_|SLOW_POLLS)' $(1); [[ $$? == 1 ]] || { echo "$(1) is unreadable, or was built with the feature sabotage or test-hooks" >&2; exit 1; }

NEED_ROOT := up down test test-all test-release fresh conformance bench chaos soak twin differential vm images lab-ready
.PHONY: help build check sim fuzz lint deps package release ui as-root $(NEED_ROOT)
.NOTPARALLEL:

# sudo asks for its password now, not after the build. cargo and npm still run as the user.
ifneq ($(and $(filter $(NEED_ROOT),$(MAKECMDGOALS)),$(filter-out 0,$(shell id -u))),)
$(MAKECMDGOALS): as-root
	@:
as-root:
	@deploy/setup/as-root $(MAKE) --no-print-directory $(MAKECMDGOALS)
else

help:
	@echo "make up     build, start a cluster on this machine, run nginx on it, show its answer; LAB_FLAGS=--isolated for no outside access"
	@echo "make down   stop that cluster and remove every trace of it"
	@echo "make test   the crates' tests, the simulations and each feature's main path on real clusters; ONLY=network for some scripts, LABS=N at a time; more in tests/run-all"
	@echo "make test-all  also the lints, the long scripts, twin and differential; it resumes after an interruption"
	@echo "make check  lints and the tests that need no root; tests that passed and have not changed do not run again"
	@echo "make fresh  make up and make test as a user with sudo, in a new minimal Debian; GOALS=up for one, more in tests/fresh-machine"
	@echo "make test-release  the tests on real clusters, with the release program"
	@echo "make sim    the quorum and the cluster on simulated time, SEEDS=500 seeds of faults (minutes)"
	@echo "make fuzz   mutated input for every parser, FUZZ_SECONDS=10 each"
	@echo "make lint   formatting, lints, licences, advisories"
	@echo "make conformance  Kubernetes' own suite: E2E_TEST=program E2E_IMAGES=directory FOCUS=pattern; VM=1 for its node tests on cgroup v2"
	@echo "make bench  speed beside a peer measured in the same run"
	@echo "make chaos  every fault under load, at length; ARGS='--kills 1000' for more"
	@echo "make soak   churn with kills and reboots for MINUTES=60; fails if anything leaks. YEARS=10 instead moves the daemons' clocks"
	@echo "make twin   the same scenarios on Caravel and on Kubernetes, compared; ONLY='job-*', 'kubelet-*', 'scrape-*' or 'writes-*', SEEDS=10 of each family from SEED=N, PROGRAM=FILE"
	@echo "make differential  the same requests through the Ingress proxy and nginx, compared; ONLY='path/*', SEEDS=20 from SEED=N, PROGRAM=FILE"
	@echo "make vm     install, upgrade, systemd, NFS, quotas and AppArmor in a virtual machine; ONLY=nfs for one scenario, ARCH=arm64, PROGRAM=FILE; more in deploy/vm/run"
	@echo "make build  the optimized program, which make up then prefers: $(CARAVEL)"
	@echo "make package  a static program, its Debian package, RPM and air-gap archive (AIRGAP_IMAGES='a.tar b.tar'), in $(PACKAGE); ARCH=arm64 cross-builds"
	@echo "make release  those for amd64 and arm64, with checksums, bills of materials and install.sh, in $(RELEASE)"
	@echo "make ui     rebuild the web UI's bundle"

deps:
	@deploy/setup/install-packages build

build: deps
	@deploy/setup/preflight build
	@echo "==> building the optimized caravel"
	cargo build --release --locked -p caravel
	@# Cargo leaves the file alone after a change that does not affect it, and `make up` goes by its time.
	@$(AS_USER) touch $(CARAVEL)
	@$(call no_test_hooks,$(CARAVEL))
	@ls -lh $(CARAVEL)

lab-ready:
	@deploy/setup/install-packages build lab
	@deploy/setup/preflight $(if $(filter test,$(MAKECMDGOALS)),test,up)

images: lab-ready
	@echo "==> images made from Debian packages, in $(IMAGES)"
	@deploy/images/make-images $(IMAGES)

# Without apt, the nodes pull their images from a registry.
up: $(if $(shell command -v apt-get),images,lab-ready)
	@program=$$(deploy/setup/program $(TEST_BUILD)) && deploy/setup/up "$$program"

down:
	@$(firstword $(wildcard $(LAB_PROGRAM)) $(CARAVEL)) lab down --dir $(LAB)
	@rm -f .tools/kubeconfig

test: images
	@deploy/setup/install-packages ui crates test differential $(filter lint long twin,$(PARTS))
	@tests/run-all

test-all:
	@$(MAKE) --no-print-directory test PARTS='crates checks lint sim e2e long acceptance twin differential' RESUME=$(TARGET)/test-all

check: deps
	@deploy/setup/preflight check
	@deploy/setup/install-packages ui crates lint
	@PARTS='crates checks lint' CHANGED=1 $(AS_USER) tests/run-all

fresh:
	@deploy/setup/install-packages fresh
	@tests/fresh-machine $(GOALS)

test-release: images build
	@$(MAKE) test PROGRAM=$(CARAVEL) PARTS='e2e long acceptance'

sim: deps
	cargo run --profile sim --locked -p caravel-sim -- --seeds $(or $(SEEDS),500) --twice 20 --jobs $(shell nproc)
	cargo run --profile sim --locked -p caravel-cluster-sim -- seeds $(or $(SEEDS),500) --twice 20 --shrink --jobs $(shell nproc)

FUZZ_SECONDS ?= 10
FUZZ_SEED ?= $(shell tests/seed)
fuzz: deps
	FUZZ_SECONDS=$(FUZZ_SECONDS) FUZZ_SEED=$(FUZZ_SEED) cargo test $(TEST_BUILD) --test fuzz -- --nocapture $(ONLY)

package_dir = $(TARGET)/package$(addprefix -,$(filter-out $(HOST_ARCH),$(1)))
PACKAGE := $(call package_dir,$(ARCH))
PACKAGED := $(or $(PROGRAM),$(PACKAGE)/caravel)
package:
	$(if $(filter amd64 arm64,$(ARCH)),,$(error ARCH is amd64 or arm64, not $(ARCH)))
	@deploy/setup/install-packages build package $(if $(PROGRAM),,static)
	$(if $(PROGRAM),,@deploy/setup/preflight build)
	$(if $(FOREIGN),@deploy/package/cross-toolchain $(ARCH) > /dev/null)
	$(if $(PROGRAM),,$(AS_USER) deploy/package/build-static $(ARCH) $(PACKAGED))
	@$(call no_test_hooks,$(PACKAGED))
	@$(AS_USER) deploy/package/make-packages $(ARCH) $(PACKAGED) $(PACKAGE) $(AIRGAP_IMAGES)
	@cat $(PACKAGE)/SHA256SUMS

# PROGRAM_amd64 and PROGRAM_arm64 name programs that are already built.
RELEASE := $(TARGET)/release-files
release:
	@$(MAKE) package ARCH=amd64 PROGRAM=$(PROGRAM_amd64) AIRGAP_IMAGES=
	@$(MAKE) package ARCH=arm64 PROGRAM=$(PROGRAM_arm64) AIRGAP_IMAGES=
	@$(AS_USER) deploy/package/make-release $(RELEASE) $(call package_dir,amd64) $(call package_dir,arm64)

ui:
	@deploy/setup/install-packages ui
	@$(AS_USER) ui/build

lint:
	@deploy/setup/install-packages build ui lint
	@$(AS_USER) tests/lint
	@for check in licences advisories; do $(AS_USER) tests/dependencies $$check || [[ $$? == 77 ]] || exit; done

conformance: $(if $(VM),images,lab-ready) build
	@tests/conformance/$(if $(VM),vm,run)

bench: images build
	@tests/bench/run
	@tests/bench/definitions
	@tests/bench/ui
	@tests/bench/neighbour
	@tests/bench/dead-node

chaos: images build
	cargo build $(TEST_BUILD) --bin caravel-chaos --bin caravel
	@tests/chaos/long $(ARGS)

MINUTES ?= 60
soak: images build
	@deploy/setup/install-packages test
ifdef YEARS
	@PYTHONPATH=tests/soak python3 -B -m years $(YEARS) $(ARGS)
else
	@python3 -B tests/soak/soak.py $(MINUTES)
endif

# Sequences of writes stop the controllers with a test hook, so they use the debug program that `make test` builds.
TWIN_WRITES = $(filter writes-%,$(ONLY))
twin: $(if $(PROGRAM),,$(if $(TWIN_WRITES),deps,build)) $(if $(filter kubelet-% scrape-%,$(ONLY)),images)
	$(if $(PROGRAM),,$(if $(TWIN_WRITES),cargo build $(TEST_BUILD) --bin caravel))
	@set -f; CARAVEL=$(abspath $(or $(PROGRAM),$(if $(TWIN_WRITES),$(TARGET)/debug/caravel,$(CARAVEL)))) tests/twin/run --seeds $(or $(SEEDS),10) --first-seed $$(tests/seed) $(ARGS) $(ONLY)

differential: $(if $(PROGRAM),,build)
	@deploy/setup/install-packages lab differential
	@set -f; CARAVEL=$(abspath $(or $(PROGRAM),$(CARAVEL))) tests/proxy/run --seeds $(or $(SEEDS),20) --first-seed $$(tests/seed) $(ARGS) $(ONLY)

ifeq ($(FOREIGN),)
vm: images $(if $(PROGRAM),,build)
	@deploy/vm/run $(ARCH) $(or $(PROGRAM),$(CARAVEL))
else
# CARAVEL=FILE names this machine's program, with which the virtual machine exchanges data.
vm: lab-ready $(if $(filter command line,$(origin CARAVEL)),,build)
	$(if $(PROGRAM),,$(AS_USER) deploy/package/build-static $(ARCH) $(PACKAGED))
	@deploy/vm/run $(ARCH) $(PACKAGED)
endif
endif
