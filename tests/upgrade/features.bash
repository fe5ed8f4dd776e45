# shellcheck shell=bash
# shellcheck disable=SC2154 # node.bash sets $hosts and $work
# The disks have these since 0.4.0: a generation, kept logs, the offline cache, a WireGuard key, CNI records and ACME's records.
# Since 0.5.0 they also have the record of a fenced pod.
# The archive's folder `expected` holds the values that the release reported for them.
source "$(dirname "${BASH_SOURCE[0]}")/acme.bash"

has_features() { [[ -d $hosts/expected ]]; }
remember() { "${@:2}" > "$hosts/expected/$1" && [[ -s $hosts/expected/$1 ]]; } # NAME COMMAND...
unchanged() { "${@:2}" | diff "$hosts/expected/$1" -; }                        # NAME COMMAND...
configure() { printf '%s\n' "${@:2}" >> "$hosts/$1/etc/config.yaml"; }         # HOST LINE...
on_server() { lab exec server-1 -- env KUBECONFIG=/etc/caravel/kubeconfig.yaml "$@"; }

generation() { k get --raw /readyz -v=8 2>&1 | grep -ioP 'caravel-cluster: \K\S+/[1-9]\d*'; }
wireguard_key() { field node/node-1 '{.metadata.annotations.network\.caravel\.io/wireguard-key}'; }
kept_log() { on_server "$CARAVEL" logs departed | grep started; }
cni_calls() { on_node sed -n "s/^$1 //p" /run/cni-calls | sort -u; } # ADD|DEL

# Call it while both daemons are stopped.
configure_features() {
  configure node-1 'offline-cache: true' 'pod-network: chained' 'log-retention-age: 36500d'
  start_pebble
  install -m 755 /dev/stdin "$hosts/node-1/cni-bin/recorder" << 'END'
#!/usr/bin/python3 -IS
import json, os, sys
result = json.load(sys.stdin)["prevResult"]
with open("/run/cni-calls", "a") as calls:
    print(os.environ["CNI_COMMAND"], os.environ["CNI_CONTAINERID"], result["ips"][0]["address"], file=calls)
print(json.dumps(result))
END
}

enable_features() {
  mkdir "$hosts/expected"
  on_server "$CARAVEL" snapshot save /run/first.snapshot
  lab stop node-1
  lab stop server-1
  rm -r "$hosts/server-1/lib/server"
  on_server "$CARAVEL" snapshot restore /run/first.snapshot
  configure_features
  # The opening lab gets neither this setting nor the network configuration, so it can know them only from the disks.
  configure server-1 'pod-encryption: wireguard'
  echo '{"cniVersion": "0.4.0", "name": "caravel", "plugins": [{"type": "caravel"}, {"type": "recorder"}]}' \
    > "$hosts/node-1/cni-conf/00-caravel.conflist"
  lab start server-1
  eventually remember generation generation
  lab start node-1
  eventually remember wireguard-key wireguard_key
}

# Call it once the other pods are ready.
use_features() {
  k run fenced --image=pause:3.9 --annotations=caravel.io/fencing=lease
  k wait --for=condition=Ready pod/fenced --timeout=60s
  remember fenced ls "$hosts/node-1/lib/node/fencing"
  remember attachments cni_calls ADD
  k run departed --image=pause:3.9
  k wait --for=condition=Ready pod/departed --timeout=60s
  k delete pod departed
  eventually compgen -G "$hosts/node-1/lib/node/kept-logs/*/departed.*"
  eventually remember log kept_log
  create_acme_records
}

start_node_offline() {
  unchanged generation generation
  k annotate node node-1 network.caravel.io/wireguard-key- > /dev/null
  # The pod stays in the node's cache. If it ran again and the Lease expired, check_features would see an extra CNI DEL.
  k delete pod fenced --force --ignore-not-found > /dev/null 2>&1
  lab pause server-1 > /dev/null
  lab start node-1 > /dev/null
  eventually compgen -G "$hosts/node-1/pods/default_keeper_*/pause/1.log"
  eventually unchanged certificate served_certificate
  # The record gives the pod an expired deadline, so it does not start without a server.
  if [[ -e $hosts/expected/fenced ]]; then
    on_node ls -R /run/caravel/fencing | grep -Ff "$hosts/expected/fenced" > /dev/null
    local logs
    logs=$hosts/node-1/pods/default_fenced_$(< "$hosts/expected/fenced")/fenced
    [[ -e $logs/0.log && ! -e $logs/1.log ]]
  fi
  # The node reloads when the server returns, and start_plugins must wait for that.
  rm -f "$hosts/node-1/kubelet/device-plugins/kubelet.sock"
  lab resume server-1 > /dev/null
  eventually unchanged wireguard-key wireguard_key
}

check_features() {
  eventually unchanged log kept_log
  eventually unchanged attachments cni_calls DEL
  check_acme_records
}
