#!/usr/bin/env bash
# `caravel install` announces only what its daemon does, and `doctor` reports a daemon that would not start again.
# long: 15
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
LAB=$work/lab
etc=$LAB/hosts/node-1/etc
trap '(($? == 0)) || tail -n 15 "$etc"/*.log || true; lab down > /dev/null 2>&1; rm -rf "$work"' EXIT
mkdir "$work"/{bin,no-images}
cp "$(dirname "${BASH_SOURCE[0]}")/fake-systemctl" "$work/bin/systemctl"
touch "$work/bin/caravel"
lab up --isolated --servers 1 --nodes 1 --images "$work/no-images"
eval "$(lab env)"

on_node() { lab exec node-1 -- env -i -C "$work" PATH="/usr/local/sbin:$PATH" "$@"; }
refuses() { # MESSAGE ARGUMENT...
  local output
  if output=$(on_node caravel install "${@:2}" 2>&1); then die "install ${*:2} succeeded: $output"; fi
  has "$output" "$1"
}
node_field() { kubectl get node first --output "jsonpath=$1"; }
doctor_reports() { [[ $("$CARAVEL" doctor) == *"$1: its next start would fail: "*"$2"* ]]; } # DAEMON REASON

# Cgroups are the machine's, so this key keeps the host inside the lab. The mounts are the host's own.
cgroup=$(sed -n 's/^cgroup-parent: //p' "$etc/config.yaml")
lab kill node-1
on_node "$CARAVEL" uninstall --yes > /dev/null
kubectl delete node node-1
echo "cgroup-parent: $cgroup" > "$etc/config.yaml"
on_node mount --bind "$work/bin" /usr/local/sbin
on_node mount --bind "$CARAVEL" /usr/local/sbin/caravel

token=$("$CARAVEL" token create)
if [[ -e /dev/fuse && ${CHAOS:-} ]]; then
  mkdir "$work/disk"
  coproc disk { on_node "$CHAOS" disk "$work/disk"; }
  read -r _ <&"${disk[0]}"
  for seed in 1 2 3 4; do
    on_node caravel install node --config="disk/$seed.yaml" --server="$CARAVEL_SERVERS" --token="$token" > /dev/null
    echo "cut $seed" >&"${disk[1]}"
    read -r _ <&"${disk[0]}"
    has "$(on_node cat "disk/$seed.yaml")" "$token"
  done
  orders=${disk[1]}
  exec {orders}>&-
  ok 'a power failure after install loses no file'
else
  skip_part 'a power failure after install: needs /dev/fuse and $CHAOS'
fi

on_node sh -ec 'mount -t tmpfs none /etc/systemd; mount -t tmpfs none /etc/default
  mkdir -p /run/systemd/system; touch /etc/default/caravel; hostname first'

refuses 'join token' node --server="$CARAVEL_SERVERS" --token="${token}0"
echo "$token" > "$work/token"
reserved=$(($(awk '/^MemTotal/ { print $2 }' /proc/meminfo) - 120 * 1024))
has "$(on_node caravel install node --token-file=token --system-reserved="memory=${reserved}Ki" \
  '--eviction-soft=memory.available<130Mi' --eviction-soft-grace-period=memory.available=1h)" 'has joined as first'
ok 'a refused token is reported, and a relative path works'

is "$(node_field '{.status.allocatable.memory}')" 20Mi
is "$(cat /sys/fs/cgroup{"$cgroup/kubepods/memory.max","/memory$cgroup/kubepods/memory.limit_in_bytes"} 2> /dev/null || true)" $((120 << 20))
kubectl wait --for=condition=MemoryPressure node/first --timeout=60s
ok "system-reserved reduces allocatable and the pods' cgroup, which eviction measures"

saved=$(< "$etc/config.yaml")
foreign=K10$(printf '%064d' 0)::id:secret
refuses 'already belongs to a cluster' node --server=https://127.0.0.1:1 --token="$foreign"
# In the file, the same settings may be older than a CA rotation and the loss of that server.
echo "{server: 'https://127.0.0.1:1', token: '$foreign'}" > "$work/outdated.yaml"
has "$(on_node caravel install node --dry-run --config=outdated.yaml)" 'nothing was done'
shows "k3s's selinux is not supported" on_node K3S_SELINUX=true caravel install node --dry-run
# With the key `server` and a token, as in the node's own file, the server would join instead.
echo 'cluster-init: true' > "$work/founder.yaml"
refuses 'would create a second one' up --config=founder.yaml
refuses 'systemctl disable --now caravel-node' up --join="$CARAVEL_SERVERS"
refuses 'previous configuration was restored' node --node-taint=late:NoSchedule
is "$(< "$etc/config.yaml")" "$saved"
ok 'another cluster, another role and a setting without effect are refused'

rm "$work/token"
sed -Ei '/^(server:|- https:)/d' "$etc/config.yaml"
on_node hostname second
has "$(on_node CARAVEL_LOG=debug caravel install node --max-pods=7)" 'has joined as first'
lacks debug cat "$etc/config.yaml"
is "$(node_field '{.status.capacity.pods}')" 7
ok "a node restarts without its token, its server's URL and its hostname"

echo 'max_pods: 8' >> "$etc/config.yaml"
eventually 60 doctor_reports 'node first' max_pods
head -c 32 /dev/zero > "$LAB/hosts/server-1/etc/keys/store-1.key"
eventually 60 doctor_reports 'server server-1' 'encryption key 1'
ok 'doctor reports a mistyped setting and a replaced encryption key'
