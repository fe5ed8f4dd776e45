# shellcheck shell=bash
# shellcheck disable=SC2154 # own_lab sets work
# A lab whose node can change its restic, with the claim default/data in $files. `restic` opens its repository in $work/backups.
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/volumes.bash"
command -v restic > /dev/null || skip 'restic is not installed'
mapfile -t restics < <(type -P restic restic-new)
((${#restics[@]} == 2)) || skip_part 'restic-new is not on PATH, so only one version of restic is tested'
programs=$(mktemp -d)
PATH=$programs:$PATH
own_lab --servers 1 --nodes 1
trap 'status=$?; rm -rf "$programs" "$work/hung"; leave_own_lab $status' EXIT

volume() { "$CARAVEL" volume "$@"; }
configure() { kubectl annotate --overwrite storageclass local-path "${@/#/caravel.io/backup-}" > /dev/null; }
restic() { "$programs/restic" --no-cache --no-lock "$@"; }
backups() { restic snapshots --tag consistent --json | jq -r 'sort_by(.time) | reverse | .[].short_id'; } # the newest first
change() { head -c "${1:-300K}" /dev/urandom > "$files/changing"; } # [SIZE]
remember() { # OUTPUT OF `volume backup`: keeps a copy of the files that the backup must have, and sets $backup
  [[ $1 =~ backup\ ([0-9a-f]{8}) ]] || die "no backup is named in: $1"
  backup=${BASH_REMATCH[1]}
  [[ -e $work/expected/$backup ]] || cp -a "$files" "$work/expected/$backup"
}
back_up() { # sets $said and $backup
  said=$(volume backup data 2>&1) || die "$said"
  remember "$said"
}
restores() { # BACKUP...
  local id
  for id; do
    rm -rf "$work/restored"
    timeout 30 "$programs/restic" --no-cache --no-lock restore --quiet --target "$work/restored" "$id" > /dev/null &&
      diff -r "$work/expected/$id" "$work/restored/data" || die "backup $id cannot be restored"
  done
}
use_cheap_key() { restic cat masterkey | python3 -B "$here/restic_files.py" key "$RESTIC_REPOSITORY" "$RESTIC_PASSWORD"; }
start_over() { # RESTIC: makes the first backup to an empty repository
  ln -sf "$1" "$programs/restic"
  restic version
  rm -rf "$work/backups/default" "${files:?}"/*
  head -c 2M /dev/urandom > "$files/constant"
  back_up
  use_cheap_key
}

mkdir "$work"/{backups,expected}
kubectl -n kube-system create secret generic backups --from-literal={password=word,AWS_{ACCESS_KEY_ID=id,SECRET_ACCESS_KEY=key,DEFAULT_REGION=us-east-1}}
configure "repository=$work/backups" secret=backups interval=0
export RESTIC_REPOSITORY=$work/backups/default/data RESTIC_PASSWORD
RESTIC_PASSWORD=$(printf default/data | openssl dgst -sha256 -hmac word -r | cut -d' ' -f1)
claim data local-path 64Mi | create
kubectl annotate pvc data volume.kubernetes.io/selected-node=node-1
kubectl wait pvc/data --for=jsonpath='{.status.phase}'=Bound --timeout=60s
files=$(kubectl get pv -o 'jsonpath={..local.path}')
files=$LAB/hosts/node-1/lib${files#/var/lib/caravel}
