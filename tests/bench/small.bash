# shellcheck shell=bash
# shellcheck disable=SC2154 # `run` has the variables
# What an idle cluster costs a small machine: its memory, and the wear of its SD card. Part of `run`.

bench_small() {
  local lab=$work/card/lab device before written
  section "A small machine: one server and one node with one pod, idle for $WINDOW s on an ext4 of their own"
  mkdir "$work/card" && truncate -s 4G "$work/card.img" || return
  mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$work/card.img" && mount -o loop "$work/card.img" "$work/card" || return
  device=$(basename "$(findmnt -no SOURCE "$work/card")")
  sectors() { sync -f "$work/card" && awk '{ print $7 }' "/sys/block/$device/stat"; }
  if lab_up && kubectl run idle --image=busybox:1.36 --command -- sleep 3600 > /dev/null &&
    kubectl wait --for=condition=Ready pod/idle --timeout=60s > /dev/null; then
    sleep "$SETTLE"
    before=$(sectors)
    sleep "$WINDOW"
    written=$(($(sectors) - before))
    # Shared pages count once.
    row 'all their processes, proportional set size, MiB' "$(pgrep -f "^$program (server|node|dns|balancer|shim)" |
      xargs -I{} cat /proc/{}/smaps_rollup | awk '/^Pss:/ { sum += $2 } END { printf "%.1f", sum / 1024 }')" - - '<= 100 MiB'
    row "written to the device, with ext4's journal, MB a day" "$(calc "$written * 512 / $WINDOW * 86400 / 1e6" 0f)" - - '< 300 MB'
  else
    fail 'the lab did not run its pod'
  fi
  "$program" lab down --dir "$lab" > /dev/null 2>&1
  umount "$work/card"
}
