#!/usr/bin/env bash
# An S3 store fails the requests of a backup in turn, with the oldest and the newest restic. Every earlier backup can still be restored.
# SEED chooses the faults. ROUNDS spreads that many over a backup's requests, of which there are about 100.
# long: 200 data
# tags: own-lab heavy
# shellcheck disable=SC2154 # restic.bash sets the variables
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/restic.bash"
: "${SEED:=$SRANDOM}" "${ROUNDS:=12}"
echo "SEED=$SEED"
RANDOM=$SEED
kinds=(refuse lose error refuse-reads exclusive hang not-found full error-after-write shared cut refuse-listings)

set_fault() { echo "$*" > "$work/fault.new" && mv "$work/fault.new" "$work/fault"; } # KIND FIRST COUNT
# restic retries for minutes, so a backup is cancelled after the store has failed for about three seconds.
back_up_or_cancel() { # KIND
  local command waited=0
  volume backup data &> "$work/said" &
  command=$!
  while kill -0 $command 2> /dev/null && ((waited < 30)); do
    if [[ $1 ]] && grep -q " $1\$" "$work/requests"; then waited=$((waited + 1)); fi
    pause 100
  done
  ((waited < 30)) || volume cancel data &> /dev/null || true
  wait $command
}

set_fault none 0 0
lab exec node-1 -- python3 -B "$here/faulty_store.py" 9000 "$work" &> "$work/store.log" &
eventually 30 test -e "$work/requests"
configure repository=s3:http://127.0.0.1:9000/backups keep=2

for program in "${restics[@]}"; do
  start_over "$program"
  identity=$(cksum "$RESTIC_REPOSITORY"/{config,keys/*})
  for _ in 1 2; do
    : > "$work/requests"
    change
    back_up
  done
  requests=$(wc -l < "$work/requests")
  rotation=$RANDOM
  for ((round = 0; round < ROUNDS; round++)); do
    kind=${kinds[(round + rotation) % ${#kinds[@]}]}
    first=$((1 + (round * requests + RANDOM % requests) / ROUNDS))
    count=$((RANDOM % 2 ? 1 : 9999))
    fault=$kind lock=''
    case $kind in
      # Nothing can protect the data that a store loses while restic moves it, so this round removes no backup.
      lose) count=1 && configure keep=9 ;;
      exclusive | shared)
        rm -rf "$work/lock" && mkdir "$work/lock"
        lock=$(restic cat masterkey | python3 -B "$here/restic_files.py" lock "$work/lock" "$kind")
        fault=lock count=1
        ;;
    esac
    mapfile -t earlier < <(backups)
    change
    : > "$work/requests"
    set_fault "$fault" $first $count
    if [[ $count == 1 && $kind != hang ]]; then fault=''; fi
    if back_up_or_cancel "$fault"; then succeeded=yes; else succeeded=''; fi
    set_fault none 0 0
    echo "$kind x$count from request $first of $requests ($(grep -vm1 ' -$' "$work/requests" | cut -c 1-30 || true)): $(tail -n 1 "$work/said" | cut -c 1-200)"

    is "$(cksum "$RESTIC_REPOSITORY"/{config,keys/*})" "$identity"
    listed=$(backups)
    # Only a new backup lets the oldest expire.
    if [[ $listed != "${earlier[0]}"* && $listed != *"${earlier[1]}"* ]]; then unset 'earlier[1]'; fi
    restores "${earlier[@]}"
    if [[ $succeeded ]]; then remember "$(< "$work/said")" && restores "$backup"; fi

    if [[ $lock ]]; then
      ! grep -q "^DELETE .*/$lock " "$work/requests" || die "another machine's lock was removed"
      rm -f "$RESTIC_REPOSITORY/locks/$lock"
    fi
    if [[ $kind == lose ]]; then configure keep=2; fi
    back_up
    lacks 'not removed' echo "$said"
    restores "$backup"
    is "$(backups | wc -l)" 2
    # The other backup may be one that the faulty round saved but did not report.
    for id in $(backups); do remember "backup $id"; done
  done
  ok "earlier backups survive every fault, one that is reported can be restored, and the next one succeeds"
done
