# shellcheck shell=bash
# A lab of one server and one node whose addresses are the same wherever it runs: the script moves into a network namespace
# in which only one of the subnets that a lab may choose is free.
[[ -n ${UPGRADE_NETWORK:-} ]] || UPGRADE_NETWORK=own exec unshare --net bash "$0" "$@"
ip link set lo up
for taken in 10.200.{1.0/24,2.0/23,4.0/22,8.0/21,16.0/20,32.0/19,64.0/18,128.0/17} 10.{201.0.0/16,202.0.0/15,204.0.0/14}; do
  ip route add blackhole "$taken"
done
: "${IMAGES:=/var/lib/caravel-lab/images}"
work=$(mktemp -d)
# shellcheck disable=SC2034 # for the scripts that source this
hosts=$work/lab/hosts
lab() { "$CARAVEL" lab "$1" --dir "$work/lab" "${@:2}"; }
trap '(($? == 0)) || tail -n 15 "$work"/lab/logs/*.log || true; lab down > /dev/null 2>&1; rm -rf "$work"' EXIT
k() { lab exec server-1 -- kubectl --kubeconfig /etc/caravel/kubeconfig.yaml "$@"; }
eventually() {
  for _ in {1..450}; do
    "$@" > /dev/null 2>&1 && return
    read -rt 0.2 <> <(:) || true
  done
  "$@"
}
# What the two machines keep over a reboot.
# shellcheck disable=SC2034 # for the scripts that source this
kept=(server-1/{lib,etc/keys,etc/peer} node-1/{lib,kubelet,pods,containers})
