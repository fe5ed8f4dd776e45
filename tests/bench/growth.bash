#!/usr/bin/env bash
# The section `growth` of tests/bench/run: the CPU time that each control plane spends per object, at one size and at ten times that.
# shellcheck shell=bash disable=SC2154 # top, work, plane and plane_pids are set by tests/bench/run and kubernetes.bash

: "${GROWTH:=$top/../shared/bench/growth.py}"

measure_growth() { # ours|peer SIZE [SCENARIO...]: a line of JSON in the file SIDE-growth-SCENARIO-SIZE for each
  local side=$1 config=$plane/kubeconfig pids scenario small large
  fresh_control_plane "$side" || return
  [[ $side == ours ]] && config=$plane/etc/kubeconfig.yaml
  pids=$(IFS=,; echo "${plane_pids[*]}")
  inside python3 "$GROWTH" "$config" "$pids" "${@:2}" | tee -a "$work/growth.log" |
    sed -nE 's/^(\w+): ([0-9.]+) ms of CPU each at [0-9]+, ([0-9.]+) ms at [0-9]+$/\1 \2 \3/p' |
    while read -r scenario small large; do
      echo "{\"small\":$small,\"large\":$large}" >> "$work/$side-growth-$scenario-$2"
    done
  stop_control_plane
}

bench_growth() {
  [[ -f $GROWTH ]] || { echo "no script at $GROWTH: the rows of growth are left out (GROWTH)"; return; }
  peer_programs || return
  section "CPU per object, ms; one run beside $("$KUBE_BIN/kube-apiserver" --version)"
  hold_namespace || return
  local results scenario small large
  measure_growth ours 200 && measure_growth ours 100 applications && measure_growth peer 100 applications || return
  for results in "$work"/ours-growth-*-200; do
    scenario=${results##*growth-} small=$(field "$results" small) large=$(field "$results" large)
    row "${scenario%-200}: at 2,000, beside Caravel at 200" "$large" "$small" "$(cost_ratio "$large" "$small")" '>= 0.67'
  done
  versus 'applications, at 100: Kubernetes / Caravel' growth-applications-100 small '' less 10
  versus '  at 1,000' growth-applications-100 large '' less 10
  grep unfinished "$work/growth.log"
  return 0
}
