# shellcheck shell=bash
# shellcheck disable=SC2154,SC2034 # variables are shared with tests/bench/run and kubernetes.bash
# The section `kubelet` of tests/bench/run: pods on a Caravel node, and on a kubelet with containerd under a real control plane.

export CONTAINERD=${CONTAINERD:-/var/lib/caravel-tests/containerd}

# Unpacked, because installing containerd would start it as a service of this machine.
containerd_programs() {
  local package
  [[ -x $CONTAINERD/usr/bin/containerd ]] && return
  (cd "$work" && apt-get -qq download containerd containernetworking-plugins 2> apt.log) ||
    skip "containerd could not be downloaded: $(tail -n 1 "$work/apt.log")" || return
  mkdir -p "$CONTAINERD"
  for package in containernetworking-plugins containerd; do dpkg-deb -x "$work/$package"_*.deb "$CONTAINERD" || return; done
}

kubelet_programs() {
  grep -q '^[^ ]* [^ ]* cgroup ' /proc/self/mounts || skip "the kubelet's figures need a machine with cgroup v1" || return
  peer_programs && containerd_programs
}

node_network() { nsenter --net="$lab/ns/node-1.net" "$@"; }

small_lab() { # [OPTIONS]
  "$program" lab down --dir "$lab" > /dev/null 2>&1
  IMAGES=$IMAGES/busybox.tar lab_up "$@"
}

start_pods() { # ours|ours-bridge|peer HOST:PORT CA CERTIFICATE KEY
  local cgroup
  cgroup=caravel-lab-$(sed -n 's/.*"id": "\(.*\)".*/\1/p' "$lab/lab.json")/node-1
  node_network python3 "$top/tests/bench/pod_start.py" "${@:2}" "$cgroup" >> "$work/$1-node"
}

measure_our_node() {
  small_lab && credentials || return
  kubectl wait --for=create serviceaccount/default --timeout=60s > /dev/null &&
    start_pods ours "${CARAVEL_SERVERS#https://}" "$work"/{ca,crt,key}
}

# With the peer's own CNI configuration, from tests/bench/kubelet-node.
measure_our_node_with_bridge() {
  small_lab --cni bridge && credentials || return
  grep -A1 '^{"cniVersion"' "$top/tests/bench/kubelet-node" > "$lab/hosts/node-1/cni-conf/00-pods.conflist"
  kubectl wait --for=create serviceaccount/default --timeout=60s > /dev/null &&
    start_pods ours-bridge "${CARAVEL_SERVERS#https://}" "$work"/{ca,crt,key}
}

# The peer's node is a lab host that was rebooted without its daemon, so that `lab down` removes all that it leaves.
measure_kubelet() {
  local host peer=(node_network kubectl --kubeconfig "$plane/kubeconfig" --cache-dir "$plane/cache")
  small_lab || return
  for host in node-1 server-1; do "$program" lab reboot --dir "$lab" --no-start $host > /dev/null || return; done
  node_network "$top/tests/bench/kubernetes-peer" up "$plane" > /dev/null || return
  mapfile -t plane_pids < <(cat "$plane"/*.pid)
  (IMAGES=$IMAGES "$program" lab exec --dir "$lab" node-1 -- "$top/tests/bench/kubelet-node" "$lab/kubelet" "$plane/kubeconfig" &) \
    > "$work/kubelet.log" 2>&1
  if ! { "${peer[@]}" wait --for=create node/node-1 --timeout=90s && "${peer[@]}" wait --for=create serviceaccount/default --timeout=60s &&
    "${peer[@]}" wait --for=condition=Ready node/node-1 --timeout=60s; } > /dev/null ||
    ! start_pods peer "127.0.0.1:$plane_port" "$plane"/{ca.crt,admin.crt,admin.key}; then
    tail -n 10 "$work/kubelet.log"
    return 1
  fi
}

bench_kubelet() {
  local has_peer=1 title=Pods
  kubelet_programs || has_peer=
  [[ -x /usr/lib/cni/bridge ]] || skip 'the rows with the CNI plugin need /usr/lib/cni/bridge (containernetworking-plugins)'
  [[ $has_peer ]] && title="Pods beside the kubelet of $("$KUBE_BIN/kubelet" --version) with containerd $("$CONTAINERD/usr/bin/containerd" --version |
    cut -d' ' -f3)"
  section "$title"
  touch "$work/peer-node"
  for _ in $(rounds); do
    measure_our_node || return
    [[ ! -x /usr/lib/cni/bridge ]] || measure_our_node_with_bridge || return
    [[ $has_peer ]] || continue
    measure_kubelet || { has_peer= && fail 'the kubelet did not run its pods'; }
    stop_control_plane
  done
  "$program" lab down --dir "$lab" > /dev/null 2>&1
  versus 'one pod, POST -> Running, ms' node one_ms '' less 10
  versus '50 pods, first POST -> all Running, ms' node burst_ms '' less 10
  versus 'PSS of the node per pod, MiB' node pod_mib '' less 10
  versus 'PSS of the node with 56 pods, MiB' node node_mib '' less -
  [[ -s $work/ours-bridge-node ]] || return 0
  cp "$work/ours-bridge-node" "$work/ours-cni" && cp "$work/peer-node" "$work/peer-cni"
  versus 'with the CNI plugin bridge: one pod, ms' cni one_ms '' less 5
  versus '  50 pods, ms' cni burst_ms '' less -
}
