#!/usr/bin/env bash
# The section `compare` of tests/bench/run: the CPU time per operation of two Caravel programs. Both servers get each load at the same
# time, so a change in the machine's speed affects both.
# shellcheck shell=bash disable=SC2154,SC2034 # variables are shared with tests/bench/run and kubernetes.bash

compare_default='pod-json list-json list-protobuf pod-protobuf status get watch'
declare -A compare_loads=(
  [pod-json]='seed-pods --clients 32 --count 4000'
  [list-json]='list --count 50'
  [list-protobuf]='list --count 50 --protobuf'
  [pod-protobuf]='--namespace protobuf seed-pods --clients 32 --count 4000 --protocol protobuf'
  [status]='--namespace status status --clients 32 --count 4000 --protocol protobuf'
  [get]='--namespace get get --clients 64 --count 20000'
  [watch]='--namespace watch watch --watchers 100 --clients 16 --count 2000'
  [configmap]='--namespace create create --clients 64 --count 10000'
  [schedule]='--namespace schedule schedule --nodes 1000 --clients 16 --count 3000'
)
declare -A compare_networks compare_servers

compare_start() { # ours|peer PROGRAM
  local plane=$work/plane-$1 program=$2 plane_pids=() status=0
  rm -rf "$plane"
  hold_namespace || return
  start_ours --node-monitor-grace-period 900 || { status=1 && tail -n 5 "$plane.log"; }
  children+=("${plane_pids[0]}")
  compare_networks[$1]=$namespace_holder compare_servers[$1]=${plane_pids[0]}
  return $status
}

compare_round() { # LOAD...
  local load side arguments clients client
  compare_start ours "$program" && compare_start peer "$OLD" || return
  for load; do
    read -ra arguments <<< "${compare_loads[$load]}"
    clients=()
    for side in ours peer; do
      nsenter -t "${compare_networks[$side]}" -n "$BENCH" api --server "127.0.0.1:$plane_port" --credentials "$work/plane-$side" \
        --pid "${compare_servers[$side]}" --settle-seconds "$plane_settle" "${arguments[@]}" >> "$work/$side-compare-$load" &
      clients+=($!)
    done
    for client in "${clients[@]}"; do wait "$client" || fail "$load"; done
  done
  for side in ours peer; do
    echo "{\"mib\":$(resident "${compare_servers[$side]}")}" >> "$work/$side-compare-memory"
  done
  # The two servers and their namespaces.
  { kill -9 "${children[@]: -4}"; wait "${children[@]: -4}"; } 2> /dev/null
  children=("${children[@]:0:${#children[@]}-4}")
}

bench_compare() {
  local loads load
  [[ -x ${OLD:-} ]] || { echo 'set OLD to the program to compare with'; return 1; }
  read -ra loads <<< "${LOADS:-$compare_default}"
  for load in "${loads[@]}"; do
    [[ ${compare_loads[$load]:-} ]] || { echo "'$load' is not one of these loads: ${!compare_loads[*]}"; return 1; }
    [[ $load != list-* || ${loads[*]} == *pod-json*"$load"* ]] || { echo "'$load' needs the pods of 'pod-json' before it"; return 1; }
  done
  bench_program || return
  section "The server's CPU time per operation in us, beside $OLD"
  for _ in $(rounds); do compare_round "${loads[@]}" || return; done
  for load in "${loads[@]}"; do
    versus "$load" "compare-$load" server_us cpu less -
    versus '  of that, in the kernel' "compare-$load" kernel_us cpu less -
  done
  versus 'RSS at the end, MiB' compare-memory mib '' less -
}
