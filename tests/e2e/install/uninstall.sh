#!/usr/bin/env bash
# `caravel uninstall` leaves nothing of a node: no process, mount, link, route, rule, cgroup or file. Nothing else is touched.
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
other=$(mktemp -d)/lab
clean() {
  "$CARAVEL" lab down --dir "$other" > /dev/null 2>&1
  rm -rf "$(dirname "$other")"
}
trap clean EXIT
"$CARAVEL" lab up --isolated --dir "$other" --servers 1 --nodes 1 --images "$IMAGES/busybox.tar"
eval "$("$CARAVEL" lab env --dir "$other")"
on_node() { "$CARAVEL" lab exec --dir "$other" node-1 -- "$@"; }
parent=$(on_node sed -n 's/^cgroup-parent: //p' /etc/caravel/config.yaml)
traces() {
  # shellcheck disable=SC2016 # for the shell on that host
  on_node sh -c '
    here=$(readlink /proc/self/ns/net)
    for one in /proc/[0-9]*; do
      [ "$(readlink "$one/ns/net")" = "$here" ] && readlink "$one/exe" | grep caravel
    done
    ip -o link | grep -oE "caravel0|cv[0-9a-f]{13}"
    ip route | grep "10.42."
    ip -o address show dev lo | grep -o "10.43[^ ]*"
    nft list tables | grep caravel
    grep -oE " /(run/caravel|var/lib/(kubelet|caravel/node)|var/log/pods)/[^ ]*" /proc/mounts
    find /run/caravel /var/lib/kubelet /var/lib/caravel/node /var/log/pods /etc/caravel -mindepth 1 2> /dev/null
    ls -d /sys/fs/cgroup/*"$1"/kubepods 2> /dev/null
    true' sh "$parent" | sort -u
}
kubectl run stays --image=busybox:1.36 --command -- sleep 3600 > /dev/null
kubectl wait --for=condition=Ready pod/stays --timeout=90s > /dev/null
[[ -n $(traces) ]] || die 'a node that runs has no traces: the test looks at the wrong places'
on_node test -d /var/lib/kubelet/plugins_registry
has "$(on_node "$CARAVEL" uninstall --dry-run)" 'nothing was done'
kubectl exec stays -- true
volume=pvc-5d0c2c3e-7a55-4b3a-9a0e-1c2d3e4f5a6b_default_data
on_node sh -c "mkdir -p /var/lib/caravel/node/volumes/$volume && echo kept > /var/lib/caravel/node/volumes/$volume/file"
disk=$(dirname "$other")/disk
mkdir "$disk" && touch "$disk/own"
on_node sh -c "mkdir /var/lib/caravel/node/disk && mount --bind $disk /var/lib/caravel/node/disk"
of_another_kubelet=(/var/{lib/kubelet/pods/,log/pods/default_web_}5d0c2c3e-7a55-4b3a-9a0e-1c2d3e4f5a6b)
foreign=(/var/lib/caravel/node/{photos,containers,images,tls,volumes}/mine /var/lib/kubelet/seccomp/mine /var/log/pods/mine
  /etc/caravel/{static-pods/.,keys/}mine /var/lib/caravel/server/snapshots/mine "${of_another_kubelet[@]/%//mine}")
for file in "${foreign[@]}"; do on_node install -D /dev/null "$file"; done
has "$(on_node "$CARAVEL" uninstall --yes --keep-data)" 'Caravel was removed from this machine'
is "$(on_node find /var/lib/caravel/node -type f ! -name mine ! -name own)" "/var/lib/caravel/node/volumes/$volume/file"
ok '--keep-data keeps the volumes, and nothing else of the node'
has "$(on_node "$CARAVEL" uninstall --yes)" "default/data in /var/lib/caravel/node/volumes/$volume"
is "$(on_node cat "/var/lib/caravel/node/volumes/$volume/file")" kept
ok 'volumes are listed by their claims, and kept without --delete-volumes'
has "$(on_node "$CARAVEL" uninstall --yes --delete-volumes)" 'kept the other files in /var/lib/caravel/node'
on_node test ! -e "/var/lib/caravel/node/volumes/$volume"
is "$(on_node ls /var/lib/caravel/node/disk)" own 'a disk that was mounted below the node'
on_node umount /var/lib/caravel/node/disk
on_node rm "${foreign[@]}"
on_node rmdir /var/lib/caravel/node/{disk,photos} /var/lib/kubelet/seccomp "${of_another_kubelet[@]}"
ok 'files that Caravel did not create stay'
has "$(on_node "$CARAVEL" uninstall --yes)" 'Caravel was removed from this machine'
gives '' traces
has "$(on_node "$CARAVEL" uninstall --yes)" 'Caravel was removed from this machine'
ok 'a node is uninstalled without a trace, and again'

on_server() { "$CARAVEL" lab exec --dir "$other" server-1 -- "$@"; }
# Cgroups are the machine's, so this key keeps the command inside the lab.
on_server sh -c "sed -i /^cgroup-parent:/d /etc/caravel/config.yaml && echo 'cgroup-parent: $parent' >> /etc/caravel/config.yaml"
has "$(on_server "$CARAVEL" uninstall --yes)" /var/lib/caravel/server/db/sled
gives '' on_server find /var/lib/caravel /etc/caravel -type f
ok 'a server is uninstalled with all its files'
