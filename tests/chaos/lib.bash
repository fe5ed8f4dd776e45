# shellcheck shell=bash
# For scripts that put load on a lab of their own. The lab goes at the end; after a failure its logs stay.
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
: "${CARAVEL:=${CARGO_TARGET_DIR:-$top/target}/release/caravel}"
: "${IMAGES:=/var/lib/caravel-lab/images}"
work=$(mktemp -d /tmp/caravel-chaos.XXXXXX)
export KUBECONFIG=$work/lab/kubeconfig.yaml

lab() { "$CARAVEL" lab "$1" --dir "$work/lab" "${@:2}"; }
die() { echo "FAIL $*" >&2; exit 1; }
eventually() { # SECONDS COMMAND...: polls until the command succeeds
  local end=$((SECONDS + $1)) out
  until out=$("${@:2}" 2>&1); do
    ((SECONDS < end)) || die "not within $1 s: ${*:2}"$'\n'"$out"
    sleep 0.5
  done
}
repeat() { # COMMAND...: in the background until end_load, whether it succeeds or not
  until [[ -e $work/ended ]]; do
    "$@" || true
    sleep 0.2
  done >> "$work/load.log" 2>&1 &
}
end_load() {
  touch "$work/ended"
  wait
}
leave() {
  local status=$?
  if ((status)); then
    kubectl --request-timeout=10s get nodes,all --output yaml > "$work/objects.yaml" || true
    cp -r "$work/lab/logs" "$work" || true
  fi
  end_load
  lab down > /dev/null
  if ((status)); then echo "logs and objects: $work" >&2; else rm -rf "$work"; fi
}
trap leave EXIT
trap 'exit 1' INT TERM
