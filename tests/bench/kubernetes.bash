#!/usr/bin/env bash
# The section `kubernetes` of tests/bench/run: Caravel's server and a real control plane in turn, each without nodes, on loopback in a
# network namespace of their own, under the same load.
# shellcheck shell=bash disable=SC2154 # top, work, program and children are set by tests/bench/run

plane=$work/plane plane_pids=() plane_port=26443 plane_settle=0 namespace_holder=

inside() { nsenter -t "$namespace_holder" -n "$@"; }

hold_namespace() {
  unshare -n sh -c 'ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec sleep infinity' &
  namespace_holder=$! && children+=($!)
  # Until then, `inside` would be this machine's own namespace.
  for _ in {1..300}; do [[ $(< "/proc/$namespace_holder/comm") == sleep ]] && return; sleep 0.1; done
  return 1
}

peer_programs() {
  [[ -n ${KUBE_BIN:-} ]] || "$top/deploy/setup/install-tools" kube-apiserver kube-controller-manager kube-scheduler kubelet ||
    skip "Kubernetes' programs could not be installed: set KUBE_BIN" || return
  export KUBE_BIN=${KUBE_BIN:-$tools/bin}
  [[ -x $KUBE_BIN/kube-apiserver ]] || skip "KUBE_BIN ($KUBE_BIN) has no kube-apiserver" || return
  etcd_program || return
}

# shellcheck disable=SC2120 # compare.bash passes options
start_ours() { # [OPTION...]
  local config=$plane/etc/kubeconfig.yaml
  nsenter -t "$namespace_holder" -n "$program" server --config /dev/null --advertise-address 192.0.2.1 --https-listen-port $plane_port \
    --cluster-cidr 10.64.0.0/10 --server-data-dir "$plane/data" --etc-dir "$plane/etc" "$@" > "$plane.log" 2>&1 &
  # Objects reach the disk up to 5 s after the log has them, and that work counts too.
  plane_pids=($!) plane_settle=6
  for _ in {1..300}; do
    [[ -s $config ]] && inside kubectl --kubeconfig "$config" get --raw /readyz > /dev/null 2>&1 && break
    sleep 0.1
  done
  KUBECONFIG=$config credentials_in "$plane"
}

start_peer() {
  plane_settle=1
  inside "$top/tests/bench/kubernetes-peer" up "$plane" > /dev/null && mapfile -t plane_pids < <(cat "$plane"/*.pid)
}

stop_control_plane() {
  ((${#plane_pids[@]})) && { kill -9 "${plane_pids[@]}"; wait "${plane_pids[@]}"; } 2> /dev/null
  plane_pids=()
  rm -rf "$plane"
}

fresh_control_plane() { # ours|peer
  stop_control_plane
  # Until the killed processes have closed their ports.
  sleep 1
  "start_$1"
}

load_plane() { # RESULTS-FILE ARGUMENT...
  inside "$BENCH" api --server 127.0.0.1:$plane_port --credentials "$plane" "${plane_pids[@]/#/--pid=}" --settle-seconds $plane_settle \
    "${@:2}" >> "$work/$1" || fail "$1"
}

plane_memory() { # RESULTS-FILE: the RSS of all its processes
  local pid
  for pid in "${plane_pids[@]}"; do resident "$pid" && echo; done | awk '{ sum += $1 } END { printf "{\"mib\":%.0f}\n", sum }' >> "$work/$1"
}

measure_plane() { # ours|peer
  fresh_control_plane "$1" || return
  sleep 15
  plane_memory "$1-idle"
  load_plane "$1-seed" seed-pods --count 10000 --clients 32
  load_plane "$1-list" list --count 10
  plane_memory "$1-loaded"
  load_plane "$1-list-protobuf" list --count 10 --protobuf

  fresh_control_plane "$1" || return
  load_plane "$1-watch-1" --namespace watch-1 watch --watchers 100 --clients 1 --count 1000
  load_plane "$1-watch" --namespace watch watch --watchers 100 --clients 16 --count 3000
  load_plane "$1-watch-protobuf" --namespace watch-protobuf watch --watchers 100 --clients 16 --count 3000 --protocol protobuf
  load_plane "$1-get" --namespace get get --clients 64 --count 15000
  load_plane "$1-create-1" --namespace create create --clients 1 --count 2000
  load_plane "$1-create-64" --namespace create create --clients 64 --count 10000
  load_plane "$1-create-protobuf" --namespace create create --clients 64 --count 10000 --protocol protobuf

  fresh_control_plane "$1" || return
  load_plane "$1-seed-protobuf" seed-pods --clients 32 --count 5000 --protocol protobuf
  load_plane "$1-status" --namespace status status --clients 32 --count 3000 --protocol protobuf

  fresh_control_plane "$1" || return
  load_plane "$1-sched" schedule --nodes 1000 --clients 16 --count 2000
  stop_control_plane
}

versus() { # WHAT FILE KEY PARENT more|less AIM: how many times better Caravel is
  local ours theirs
  ours=$(field "$work/ours-$2" "$3" "$4" | median) theirs=$(field "$work/peer-$2" "$3" "$4" | median)
  row "$1" "$(field "$work/ours-$2" "$3" "$4" | spread)" "$(field "$work/peer-$2" "$3" "$4" | spread)" \
    "$(if [[ $5 == more ]]; then ratio "$ours" "$theirs"; else ratio "$theirs" "$ours"; fi)" "$6"
}

cpu_rows() { # FILE
  versus '  CPU time of the control plane for each, us' "$1" server_us cpu less -
  versus '    of that, in the kernel' "$1" kernel_us cpu less -
  versus "  the client's CPU time for each, us" "$1" client_us cpu less -
}

rate_rows() { # WHAT FILE AIM
  versus "$1" "$2" per_s '' more "$3"
  cpu_rows "$2"
}

bench_kubernetes() {
  peer_programs && bench_program || return
  section "Beside $("$KUBE_BIN/kube-apiserver" --version) with $("${ETCD:-etcd}" --version | head -n 1)"
  hold_namespace || return
  for _ in $(rounds); do measure_plane ours && measure_plane peer || return; done
  rate_rows 'pods created per s, 32 clients' seed 10
  rate_rows 'pods created per s, 32 streams of protobuf' seed-protobuf 10
  rate_rows 'pod status patches per s, 32 streams' status 10
  rate_rows 'ConfigMaps created per s, 1 client' create-1 5
  rate_rows 'ConfigMaps created per s, 64 clients' create-64 10
  rate_rows 'ConfigMaps created per s, 64 streams of protobuf' create-protobuf -
  rate_rows 'GETs per s, 64 clients' get 10
  versus 'LIST of 10,000 pods in JSON, p50 ms' list p50_ms latency less 10
  cpu_rows list
  versus 'LIST of 10,000 pods in protobuf, p50 ms' list-protobuf p50_ms latency less 5
  versus '  the first one, ms' list-protobuf first_ms '' less -
  cpu_rows list-protobuf
  rate_rows 'watch deliveries per s, 100 watchers, 1 writer' watch-1 -
  versus '  POST to delivery, p99 ms' watch-1 p99_ms post_to_delivery less 3
  rate_rows 'watch deliveries per s, 100 watchers, 16 writers' watch 3
  versus '  POST to delivery, p99 ms' watch p99_ms post_to_delivery less -
  rate_rows 'the same in protobuf, on 10 HTTP/2 connections' watch-protobuf 3
  versus '  POST to delivery, p99 ms' watch-protobuf p99_ms post_to_delivery less -
  rate_rows 'pods created and bound per s, 1,000 nodes' sched 10
  versus 'RSS of the control plane, idle, MiB' idle mib '' less 8
  versus '  with 10,000 pods' loaded mib '' less 8
}
