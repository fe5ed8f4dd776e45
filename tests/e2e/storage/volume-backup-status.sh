#!/usr/bin/env bash
# The doctor, its prediction of a failure, and the metrics follow a volume's backups through damage, failure and wrong settings.
# long: 100 data
# tags: own-lab heavy
# shellcheck disable=SC2154 # own_lab sets work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
command -v restic > /dev/null || skip 'restic is not installed'
own_lab --servers 1 --nodes 1

volume() { "$CARAVEL" volume "$@" data; }
configure() { kubectl annotate --overwrite storageclass local-path "${@/#/caravel.io/backup-}" > /dev/null; }
metrics() { api /metrics | grep -E '^(# [A-Z]+ )?caravel_volume_backup_'; }
faults() { metrics | sed -n 's/^caravel_volume_backup_.*fault{.*reason="\([A-Za-z]*\)".* 1$/\1/p' | xargs; }
doctor() { "$CARAVEL" doctor "$@" 2>&1 || true; }
reports() { # OUTCOME-IF-THE-NODE-DIES [FINDING [OTHER-FAULTS...]]
  gives "${*:2}" faults
  if (($# > 1)); then eventually 20 shows ": $2: " doctor; else eventually 20 lacks PersistentVolume doctor; fi
  shows " $1 " doctor --what-if node-1
}

mkdir "$work"/{first,second}
kubectl -n kube-system create secret generic backups --from-literal password=word
eventually 30 configure "repository=$work/first" secret=backups interval=0
claim data local-path 16Mi | create
user data | create
ready data
kubectl exec data -- sh -c 'head -c 2000000 /dev/urandom > /data/rows'
volume backup
reports BackedUp
for name in timestamp checked_timestamp read_timestamp; do
  shows "caravel_volume_backup_${name}_seconds{namespace=\"default\",persistentvolumeclaim=\"data\"}" metrics
done
ok "a checked backup counts"

find "$work/first/default/data/data" -type f -size +1M -delete
shows 'cannot be restored' volume verify
reports OnlyCopy BackupDamaged BackupUnverified
metrics | promtool check metrics
shows 'saved backup' volume backup
reports BackedUp BackupWarning
shows "its files equal the volume's" volume verify
ok "a lost pack is reported, until a backup has replaced it"

configure "repository=$work/second"
reports OnlyCopy BackupRepositoryChanged BackupWarning
volume backup
reports BackedUp
ok "a backup counts only where its class points"

set_password() { kubectl -n kube-system patch secret backups --patch "{\"stringData\": {\"password\": \"$1\"}}"; }
set_password other
reports OldBackup BackupUnverified
shows 'password' volume backup
reports OldBackup BackupFailed BackupUnverified
set_password word
volume backup
reports BackedUp
ok "a changed password and a failed backup are reported"

configure repository-
gives IgnoredBackupSetting faults
eventually 20 shows IgnoredBackupSetting doctor
ok "a setting without effect is reported"
