#!/usr/bin/env bash
# Faults under load on three servers, in short: what was acknowledged is there, what was read was right, no watcher missed
# anything. All of it at length: make chaos.
# seconds: 15
# long: 80 data
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
if [[ -z ${CHAOS:-} ]]; then
  # With the whole workspace's features, as the crates' tests were built.
  (cd "$top" && cargo build --quiet --locked --workspace --features caravel-sim/sabotage --bin caravel-chaos)
  CHAOS=${CARGO_TARGET_DIR:-$top/target}/debug/caravel-chaos
fi
other=$(mktemp -d)/lab
trap '"$CARAVEL" lab down --dir "$other" > /dev/null 2>&1; rm -rf "$(dirname "$other")"' EXIT
"$CARAVEL" lab up --isolated --dir "$other" --servers 3 --nodes 1 --images "$IMAGES/busybox.tar"
scenarios=(leader-killed)
if is_long_run; then
  scenarios+=(leader-isolated leader-paused all-killed disk-wiped restore)
  if [[ -e /dev/fuse ]]; then scenarios+=(power-cut); else skip_part 'the power cut needs /dev/fuse'; fi
fi
"$CHAOS" run --caravel "$CARAVEL" --dir "$other" --histories "$other/histories" --kills 5 --pause 5 --hold 2 --power 1 \
  "${scenarios[@]}"
ok "nothing acknowledged was lost, nothing old was read, no watcher missed a change"
