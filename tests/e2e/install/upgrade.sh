#!/usr/bin/env bash
# What a released program stored opens whole in this one: its data directory and its backup, under its configuration file.
# So do the disks of its node (tests/upgrade/open-node). Then this program is used as that one was (tests/upgrade/drive).
# seconds: 40
# long: 110 data
# tags: own-lab
# shellcheck disable=SC2154 # lib.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/skip.bash"
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
cd "$(dirname "${BASH_SOURCE[0]}")/../../upgrade"
source ./lib.bash
same() { # WHAT: the objects are those that the release had
  objects "$work/objects.json" > "$work/now.json"
  diff "$work/objects.json" "$work/now.json" || { echo "FAIL $1: objects changed" >&2; exit 1; }
  everything > "$work/everything.json"
  python3 -B whole.py <(xz -dc "${release%.tar.xz}/everything.json.xz") "$work/everything.json"
}
# The main path opens what the latest release stored.
releases=(0.6.0.tar.xz) disks=(0.6.0/machines.tar.xz)
if is_long_run; then releases=(*.tar.xz) disks=(*/machines.tar.xz); fi
# Beside the rest, since a node mostly waits.
(for machines in "${disks[@]}"; do ./open-node "$machines"; done) &
nodes=$!
trap 'wait "$nodes" || true; leave' EXIT
for release in "${releases[@]}"; do
  rm -rf "${work:?}"/{data,etc,generation}
  tar -C "$work" -xJf "$release"
  start "$CARAVEL"
  same "$release opened"
  [[ ! -e $work/generation ]] || generation | diff "$work/generation" -
  inside kubectl --namespace kept patch configmap words --patch '{"data":{"later":"yes"}}' > /dev/null
  inside kubectl --namespace kept scale deployment web --replicas=3 > /dev/null
  stop
  start "$CARAVEL"
  [[ $(inside kubectl --namespace kept get configmap words -o 'jsonpath={.data.changed} {.data.later}') == 'once yes' ]]
  inside kubectl --namespace kept rollout status deployment web --watch=false > /dev/null
  stop
  rm -rf "$work/data"
  inside "$CARAVEL" snapshot restore "$work/one.snapshot" --config "$work/config.yaml" --server-data-dir "$work/data" --etc-dir "$work/etc" \
    --advertise-address 192.0.2.10 --peer-port 12380 --name kept > "$work/restored" 2>&1 || { cat "$work/restored"; exit 1; }
  start "$CARAVEL"
  same "the backup of $release restored"
  [[ ! -e $work/generation ]] || (($(generation | cut -d/ -f2) > $(cut -d/ -f2 "$work/generation")))
  stop
  echo "ok   ${release%.tar.xz}: its data and its backup open whole, and are written on"
  ./drive "${release%.tar.xz}"
done
if is_long_run; then ./rotating-ca open "$CARAVEL"; fi
./odd-names open "$CARAVEL" nul
if is_long_run; then ./odd-names open "$CARAVEL" long; fi
./restic-repository open "$CARAVEL"
wait "$nodes"
