# shellcheck shell=bash
# shellcheck disable=SC2154 # variables are shared with tests/bench/run
# The section `backup` of tests/bench/run: `caravel volume backup` of a running pod's volume, beside restic on the same directory.

timed_backup() { # RESULTS-FILE COMMAND...
  local start seconds pause
  start=$(now_ms)
  "${@:2}" > "$work/backup.log" 2>&1 || { tail -n 5 "$work/backup.log"; return 1; }
  seconds=$(calc "($(now_ms) - $start) / 1000")
  pause=$(sed -nE 's/.*paused for ([0-9]+) ms.*/\1/p' "$work/backup.log")
  echo "{\"s\":$seconds,\"pause_ms\":${pause:-0}}" >> "$work/$1"
}
plain_restic() { RESTIC_PASSWORD=word restic --repo "$work/backups/plain" --cache-dir "$work/backups/cache" "$@"; }
backup_pair() { # NAME DIRECTORY
  timed_backup "ours-$1" "$program" volume backup data && timed_backup "peer-$1" plain_restic backup "$2"
}

backup_lab() { # MEGABYTES: starts a lab with a pod and its claim, and sets `data` to the volume's directory
  fresh_lab && mkdir "$work/backups" || return
  {
    kubectl -n kube-system create secret generic backups --from-literal password=word &&
      kubectl annotate storageclass local-path caravel.io/backup-{repository="$work/backups",secret=backups,max-pause=10m} &&
      kubectl create -f - << END && kubectl rollout status deployment/data --timeout=120s && plain_restic init
---
{kind: PersistentVolumeClaim, apiVersion: v1, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: $((2 * $1))M}}}}
---
{kind: Deployment, apiVersion: apps/v1, metadata: {name: data}, spec: {selector: {matchLabels: {app: data}}, template: {metadata: {labels: {app: data}},
 spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],
  containers: [{name: main, image: 'busybox:1.36', command: [sleep, 1d], volumeMounts: [{name: v, mountPath: /data}]}]}}}}
END
  } > /dev/null || return
  data=$(kubectl get pv -o jsonpath='{.items[0].spec.local.path}') && data=$lab/hosts/node-1/lib${data#/var/lib/caravel} && [[ -d $data ]]
}
backup_lab_down() {
  "$program" lab down --dir "$lab" > /dev/null
  rm -rf "$work/backups"
}

# The pod overwrites a block of the file ten times a second. Zeros keep the repository small, and do not change the cost of a copy.
busy_file() { # NAME MEGABYTES
  local data
  backup_lab "$2" && dd if=/dev/zero of="$data/rows" bs=1MB count="$2" conv=fsync status=none || return
  kubectl exec deployment/data -- sh -c \
    'while dd if=/dev/urandom of=/data/rows bs=4096 seek=$RANDOM count=1 conv=notrunc; do usleep 100000; done > /dev/null 2>&1 &' &&
    timed_backup "$1" "$program" volume backup data || return
  backup_lab_down
}
busy_file_on_xfs() { # NAME MEGABYTES
  local lab=$work/card/lab
  truncate -s "$((3 * $2 + 2000))MB" "$work/card.img" && mkfs.xfs -q -m reflink=1 "$work/card.img" && mkdir -p "$work/card" &&
    mount -o loop "$work/card.img" "$work/card" && busy_file "$@" && umount "$work/card" && rm -r "$work/card" "$work/card.img"
}

bench_backup() {
  local megabytes=${BACKUP_MB:-10000} files=${BACKUP_FILES:-100000} data first
  backup_lab "$megabytes" || return
  local size=$((megabytes * 1000000 / files))
  for ((first = 0; first < files; first += 1000)); do
    mkdir "$data/$first" && head -c $(((files - first < 1000 ? files - first : 1000) * size)) /dev/urandom | split -a 3 -b $size - "$data/$first/" || return
  done
  section "Backing up $megabytes MB in $files files beside $(restic version | cut -d' ' -f1,2)"
  backup_pair first "$data" || return
  for _ in $(rounds); do backup_pair unchanged "$data" || return; done
  for _ in $(rounds); do date > "$data/changed" && backup_pair changed "$data" || return; done
  beside 'unchanged backup (ours adds no snapshot), s' "$work"/{ours,peer}-unchanged s '' restic 1.0
  beside 'backup just after a write, s' "$work"/{ours,peer}-changed s '' restic 0.7
  alone '  the pod is paused, ms' "$work/ours-changed" pause_ms '' '<= 1000'
  backup_lab_down
  busy_file busy-copy "$megabytes" && busy_file_on_xfs busy-reflink "$megabytes" || return
  alone "pause for one busy file, on $(findmnt -no FSTYPE --target "$work"), ms" "$work/busy-copy" pause_ms '' -
  alone '  on XFS, with reflinks, ms' "$work/busy-reflink" pause_ms '' -
}
