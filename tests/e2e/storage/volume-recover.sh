#!/usr/bin/env bash
# A cluster is deleted whole, and a new one gets its volumes back by the commands of docs/operate/volume-backups.md.
# long: 120 data
# tags: own-lab heavy
# shellcheck disable=SC2154 # own_lab sets work
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
command -v restic > /dev/null || skip 'restic is not installed'
own_lab --servers 1 --nodes 2
repository=$work/repository

volume() { "$CARAVEL" volume "$@"; }
recover() { volume recover "$repository" "$@"; }
of_claim() { kubectl -n "${1%/*}" get pvc "${1#*/}" -o "jsonpath=$2"; } # NAMESPACE/CLAIM JSONPATH
of_volume() { kubectl get pv "$(of_claim "$1" '{.spec.volumeName}')" -o "jsonpath=$2"; }
node() { of_volume "$1" '{..matchFields[0].values[0]}'; }
path() { echo "$LAB/hosts/$(node "$1")$(of_volume "$1" '{.spec.local.path}' | sed 's|/var/lib/caravel|/lib|')"; }
files() ( # NAMESPACE/CLAIM, in the format of tests/upgrade/restic-repository
  cd "$(path "$1")" && stat -c '%u:%g %a' . && find db -print0 | sort -z | xargs -0 getfattr -hd -m - &&
    find db -printf '%p %y %U:%G %m %n %l %Ts\n' -type f -exec sha256sum {} + | LC_ALL=C sort
)
manifest() { # NAMESPACE/CLAIM SIZE [ACCESS-MODE]
  claim "${1#*/}, namespace: ${1%/*}" local-path "$2" | sed "s/ReadWriteOnce/${3:-&}/"
}
provision() { # NAMESPACE/CLAIM
  kubectl -n "${1%/*}" annotate pvc "${1#*/}" volume.kubernetes.io/selected-node=node-1 > /dev/null
  kubectl -n "${1%/*}" wait "pvc/${1#*/}" --for=jsonpath='{.status.phase}'=Bound --timeout=60s > /dev/null
}
back_up() { volume backup -n "${1%/*}" "${1#*/}" | grep -oP '^saved backup \K[0-9a-f]+'; } # prints the backup's ID
manifests() {
  manifest shop/data 64Mi
  manifest shop/uploads 1G ReadWriteOncePod
  manifest blog/db 32Mi
}
checksums() { find "$repository" -type f -exec sha256sum {} + | sort; }

mkdir "$repository"
kubectl -n kube-system create secret generic backups --from-literal password=word
eventually 30 kubectl annotate storageclass local-path caravel.io/backup-{"repository=$repository",secret=backups,interval=6h,keep=30}
kubectl create namespace shop
kubectl create namespace blog
{ manifests && manifest blog/again 16Mi; } | create
declare -A expected backups
for name in shop/data shop/uploads blog/db blog/again; do
  provision "$name"
  directory=$(path "$name")
  mkdir -m 2750 "$directory/db"
  head -c 1M /dev/urandom > "$directory/db/rows"
  ln -s rows "$directory/db/link"
  chown -R 999:998 "$directory"
  expected[$name]=$(files "$name")
  backups[$name]=$(back_up "$name")
done
# This backup of other files is dated a year ahead, as by a node with a wrong clock. The next one must supersede it.
mkdir -p "$work/ahead/data"
(
  cd "$work/ahead" || exit
  RESTIC_PASSWORD=$(printf shop/data | openssl dgst -sha256 -hmac word -r | cut -d' ' -f1) \
    restic --repo "$repository/shop/data" --no-cache backup --quiet --time "$(date -d '+1 year' '+%F %T')" \
    --host "$(of_claim shop/data '{.spec.volumeName}')" --tag consistent,pause-ms=0,bytes=0,fingerprint=0 data
)
backups[shop/data]=$(back_up shop/data)
shows "verified backup ${backups[shop/data]}" volume verify -n shop data
kubectl -n blog delete pvc again
manifest blog/again 16Mi | create
kubectl -n blog annotate pvc again volume.kubernetes.io/selected-node=node-1
watch_shows 30 'a claim of this name has backups' events_of again -n blog
gives Pending of_claim blog/again '{.status.phase}'
ok "a new claim that has backups gets no empty volume"
eventually 30 gives '' of_claim blog/again '{.metadata.annotations.volume\.kubernetes\.io/selected-node}'
kubectl -n blog annotate pvc again caravel.io/recovery=skipped
provision blog/again
back_up blog/again
mv "$repository/blog/again" "$work/again"

lab down > /dev/null
rm -rf "$LAB"
stored=$(checksums)
echo word > "$work/password"
listing=$(recover --password-file "$work/password" | tr -s ' ')
has "$listing" 'shop data 64Mi local-path 1.0 MiB'
has "$listing" 'shop uploads 1G local-path 1.0 MiB'
shows 'blog  ' script -qec "'$CARAVEL' volume recover '$repository'" /dev/null < "$work/password"
CARAVEL_BACKUP_PASSWORD=wrong shows '3 of 3 claims could not be read' recover
gives "$stored" checksums
ok "the claims are listed without a cluster, and the repository is not changed"

lab up --isolated --images "$IMAGES/busybox.tar" --servers 1 --nodes 2 2> "$work/up.log" || die "$(< "$work/up.log")"
eval "$(lab env)"
eventually 30 kubectl get storageclass local-path
eventually 60 gives '' kubectl get nodes -o 'jsonpath={.items[*].spec.taints}'
export CARAVEL_BACKUP_PASSWORD=word
mapfile -t commands < <(sed -n 's/^\$ caravel volume recover s3:[^ ]*//p' "$here/../../../docs/operate/volume-backups.md")
for command in "${commands[@]}"; do
  read -ra arguments <<< "$command"
  recover "${arguments[@]}"
done
for name in shop/data shop/uploads blog/db; do gives "${expected[$name]}" files "$name"; done
gives '6h 30' kubectl get storageclass local-path -o 'jsonpath={.metadata.annotations.caravel\.io/backup-interval} {.metadata.annotations.caravel\.io/backup-keep}'
differs "$(node shop/data)" node shop/uploads
is "$(find "$LAB"/hosts/node-*/lib/node/volumes -maxdepth 1 -name 'pvc-*' | wc -l)" 3 'no empty directory is left'
manifests | kubectl apply --validate=false -f -
user db | kubectl -n blog create --validate=false -f -
kubectl -n blog wait --for=condition=Ready --timeout=60s pod/db
kubectl -n blog exec db -- mv /data/db/link /data/new
ok "a new cluster gets equal files, and accepts the claims' manifests"

shows '0 restored, 3 already restored' recover --all
kubectl -n blog exec db -- test -L /data/new
ok "a second run changes nothing"

mv "$work/again" "$repository/blog/again"
shows 'Choose one with --backup' recover blog
manifest blog/again 16Mi | create
kubectl -n blog annotate pvc again caravel.io/recovery=skipped
provision blog/again
previous=$(path blog/again)
touch "$previous/own"
shows 'already has a volume' recover blog/again --backup "${backups[blog/again]}"
gives "$previous" path blog/again
ok "neither an empty replacement is restored, nor a claim with its own volume"

# An interrupted recovery leaves this annotation.
kubectl -n blog annotate --overwrite pvc again caravel.io/recovery=started
shows 'The previous data stays' recover blog/again --backup "${backups[blog/again]}" --to node-2
gives "${expected[blog/again]}" files blog/again
gives node-2 node blog/again
[[ -e $previous/own ]] || die 'a directory with a file was deleted'
ok "an interrupted recovery continues"

tar -C "$work" -xJf "$here/../../upgrade/volume-backups/repository.tar.xz"
repository=$work/backups
shows '<default>' recover
shows 'StorageClass local-path backs up to' recover default
kubectl annotate storageclass local-path caravel.io/backup-repository-
output=$(recover default)
has "$output" 'its backup records none of these'
backup=$(grep -oP 'restored backup \K[0-9a-f]+' <<< "$output")
# The fixture lists extended attributes in the order of the directory that it was made from.
is "$(files default/data | LC_ALL=C sort)" "$(LC_ALL=C sort "$work/expected/$backup")"
manifest default/data 64Mi | kubectl apply --validate=false -f -
watch_gives 30 64Mi of_claim default/data '{.status.capacity.storage}'
ok "a backup of 0.5.0 is recovered, and its claim grows to the size of its manifest"
