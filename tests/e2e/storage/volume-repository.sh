#!/usr/bin/env bash
# With the oldest and the newest restic, backups notice and repair damage, free a full disk, and get past a share that hangs.
# long: 200 data
# tags: own-lab heavy
# shellcheck disable=SC2154 # restic.bash sets the variables
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/restic.bash"

largest() { find "$RESTIC_REPOSITORY/$1" -type f -printf '%s %p\n' | sort -n | tail -n 1 | cut -d' ' -f2-; } # FOLDER
corrupt() { printf 'bit rot' | dd of="$1" bs=1 seek=$(($(stat -c %s "$1") / 2)) conv=notrunc status=none; } # FILE
fails_with() { # TEXT VERB
  if said=$(volume "$2" data 2>&1); then die "it succeeded: $said"; fi
  has "$said" "$1"
}
is_locked() { [[ $(ls "$RESTIC_REPOSITORY/locks") =~ ^[0-9a-f]{64}$ ]]; }

for program in "${restics[@]}"; do
  configure keep=9 read-period=0
  start_over "$program"
  first=$backup
  if [[ $program != "${restics[0]}" ]]; then has "$said" 'repository was empty'; fi
  shows 'its files equal' volume verify data --backup "$(restic snapshots --json "$first" | jq -r '.[].id')"
  gives '' find "${files%/*}" -name '*.partial'
  ok "a backup is verified by its full ID, and a repository that has become empty is reported"

  rm "$(largest data)"
  back_up
  has "$said" 'has been repaired'
  restores "$first" "$backup"
  : > "$(largest data)"
  change
  back_up
  restores "$first" "$backup"
  rm "$RESTIC_REPOSITORY"/index/*
  change
  back_up
  restores "$first" "$backup"
  ok "a lost pack, an empty one and a lost index are repaired, also for an unchanged volume"

  : > "$(largest index)"
  back_up
  restores "$first" "$backup"
  ok "the node's cache does not hide a corrupt index"

  unreadable=$backup
  corrupt "$RESTIC_REPOSITORY/snapshots/$unreadable"*
  back_up
  [[ $backup != "$unreadable" ]] || die "the corrupt backup counts as current: $said"
  restores "$backup"
  rm "$RESTIC_REPOSITORY/snapshots/$unreadable"*
  ok "an unchanged volume is saved again if the snapshot of its backup is corrupt"

  # The repairs have left two copies of the data, and either would hide damage to the other.
  "$programs/restic" --no-cache prune --quiet --max-unused 0
  pack=$(largest data)
  cp "$pack" "$work/pack"
  truncate -s -1 "$pack"
  if (($(restic version | cut -d. -f2) < 17)); then
    fails_with 'move these corrupt files' backup
    restores "$first"
    cp "$work/pack" "$pack"
  fi
  back_up
  restores "$first" "$backup"
  ok "the intact data of a truncated pack is kept"

  corrupt "$(largest data)"
  fails_with 'cannot be restored' verify
  if (($(restic version | cut -d. -f2) < 17)); then
    fails_with 'move these corrupt files' backup
    [[ $said =~ [0-9a-f]{64} ]]
    rm "$RESTIC_REPOSITORY"/data/*/"${BASH_REMATCH[0]}"
  fi
  back_up
  restores "$first" "$backup"
  corrupt "$(largest index)"
  fails_with 'cannot be restored' verify
  back_up
  restores "$first" "$backup"
  ok "a verification reports corrupt data, and the next backup reads and repairs it"

  intact=$backup
  head -c 3M /dev/urandom > "$files/large"
  back_up
  rm "$(largest data)"
  lock=$(restic cat masterkey | python3 -B "$here/restic_files.py" lock "$RESTIC_REPOSITORY/locks" shared)
  configure keep=1
  fails_with 'its repair failed' backup
  restores "$intact"
  rm "$RESTIC_REPOSITORY/locks/$lock"
  configure keep=20
  ok "a backup fails if its damage cannot be repaired, and removes nothing"

  rm "$files/large"
  back_up
  has "$said" 'some earlier backups cannot be restored'
  restores "$backup"
  configure keep=1
  back_up
  has "$said" 'nothing has changed'
  gives "$backup" backups
  restic check --read-data > /dev/null
  ok "data that no backup can replace is reported, and retention applies to an unchanged volume"

  truncate -s 1G "$files/slow"
  volume backup data &> /dev/null &
  command=$!
  until is_locked && pid=$(pgrep -f "^restic .*--host $(kubectl get pvc data -o 'jsonpath={.spec.volumeName}') "); do
    kill -0 $command && pause 20 || die 'restic was not seen'
  done
  kill -STOP "$pid"
  is "$(pgrep --count --ns "$pid" --nslist pid)" 2
  cgroup=$(grep -m1 -E '^[0-9]+:(memory)?:.*/services/backup/' "/proc/$pid/cgroup" | cut -d: -f3)
  limit=$(cat "/sys/fs/cgroup/memory$cgroup/memory.limit_in_bytes" 2> /dev/null || cat "/sys/fs/cgroup$cgroup/memory.max")
  ((limit / 1024 < $(awk '/MemTotal/ { print $2 }' /proc/meminfo))) || die "restic's memory limit is $limit"
  volume cancel data
  wait $command || true
  rm "$files/slow"
  back_up
  gives '' ls "$RESTIC_REPOSITORY/locks"
  gives "$backup" backups
  ok "restic has its own PIDs and a memory limit, and the lock of a killed one is removed"

  mkdir -p "$work/small"
  on node-1 "mount -t tmpfs -o size=12m none $work/small && cp -a $work/backups/default $work/small"
  configure "repository=$work/small" keep=9
  for _ in 1 2 3; do change 2M && back_up; done
  on node-1 "cat /dev/zero > $work/small/filler 2> /dev/null; true"
  change 2M
  fails_with 'no space left' backup
  on node-1 "cat /dev/zero >> $work/small/filler 2> /dev/null; true"
  configure keep=1
  back_up
  shows 'its files equal' volume verify data
  on node-1 "umount $work/small"
  configure "repository=$work/backups"
  back_up
  ok "a lower backup-keep frees a disk that is full to its last byte"
done

mkdir "$work/share"
lab exec node-1 -- python3 -B "$here/hung_share.py" "$work/share" "$work/hung" &> "$work/share.log" &
eventually 30 test -e "$work/hung"
configure "repository=$work/share/backups"
volume backup data &> /dev/null &
command=$!
eventually 30 test -s "$work/hung"
volume cancel data
wait $command || true
fails_with 'does not respond' backup
configure "repository=$work/backups"
change
back_up
rm "$work/hung"
on node-1 "umount -l $work/share"
ok "a share that hangs fails a backup, and holds up no later one"
