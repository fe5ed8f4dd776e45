#!/usr/bin/env bash
# The section `growth` of tests/bench/run: the CPU time that each control plane spends per object, at one size and at ten times that.
# shellcheck shell=bash disable=SC2154 # top, work, plane and plane_pids are set by tests/bench/run and kubernetes.bash

measure_growth() { # ours|peer RESULTS-FILE OPTION...
  fresh_control_plane "$1" || return
  inside python3 -B "$top/tests/bench/growth.py" --server "127.0.0.1:$plane_port" --credentials "$plane" --pids "${plane_pids[@]}" "${@:3}" \
    > "$work/$1-$2" || fail "$1-$2"
  stop_control_plane
}

bench_growth() {
  local size=${GROWTH_SIZE:-200} result side small large
  section 'CPU per object, ms; one run'
  hold_namespace && measure_growth ours growth --size "$size" || return
  while read -r result; do
    small=$(field - small <<< "$result") large=$(field - large <<< "$result")
    row "$(cut -d'"' -f4 <<< "$result"): at $((10 * size)), beside Caravel at $size" "$large" "$small" "$(cost_ratio "$large" "$small")" '>= 0.67'
  done < "$work/ours-growth"
  peer_programs || return
  size=$(((size + 1) / 2))
  for side in ours peer; do measure_growth $side applications --size $size --scenario applications || return; done
  versus "applications: at $size, beside $("$KUBE_BIN/kube-apiserver" --version)" applications small '' less 10
  versus "  at $((10 * size))" applications large '' less 15
}
