#!/usr/bin/env bash
# A local volume is backed up at one instant, opened by plain restic, moved, and restored after its node and its claim are lost.
# seconds: 35
# long: 50 data
# tags: own-lab heavy
# shellcheck disable=SC2154 # own_lab sets work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
command -v restic > /dev/null || skip 'restic is not installed'
own_lab --servers 1 --nodes 2

volume() { "$CARAVEL" volume "$@"; }
path() { # of the bound volume, as this machine sees it
  kubectl get pv -o jsonpath='{range .items[?(@.status.phase=="Bound")]}{..matchFields[0].values[0]}{.spec.local.path}{end}' |
    sed "s|/var/lib/caravel|/lib|; s|^|$LAB/hosts/|"
}
configure() { kubectl annotate --overwrite storageclass local-path "${@/#/caravel.io/backup-}" > /dev/null; }
resume_move() { # ID NODE PHASE FIELDS: records a move as a former leader would have left it
  kubectl annotate --overwrite pv "$name" \
    "caravel.io/volume-operation={\"id\": $1, \"request\": \"Move\", \"node\": \"$2\", \"phase\": \"$3\", $4}" > /dev/null
}
operation() { kubectl get pv "$name" -o 'jsonpath={.metadata.annotations.caravel\.io/volume-operation}'; }
missed_twice() { (($(grep -cF "$2 does not exist" "$LAB/logs/$1.log") >= 2)); } # NODE DIRECTORY
files() ( # DIRECTORY
  cd "$1" && stat -c '%u:%g %a' . && find db -print0 | sort -z | xargs -0 getfattr -hd -m - &&
    find db -printf '%p %y %U:%G %m %n %l %Ts\n' -type f -exec sha256sum {} + | sort
)
is_of_one_instant() {
  rm -rf "$work/restored"
  restic restore latest --tag consistent --target "$work/restored"
  is "$(files "$work/restored/data")" "$expected"
  [[ $(($(< "$work/restored/data/mapped") - $(< "$work/restored/data/written"))) == [01] ]] || die 'the files are of different instants'
}
freezer() { find /sys/fs/cgroup \( -path "*/pod$uid/freezer.state" -o -path "*/pod$uid/cgroup.freeze" \) -not -path '*/unified/*' 2> /dev/null || true; }

mkdir "$work/backups"
kubectl -n kube-system create secret generic backups --from-literal password=word
configure "repository=$work/backups" secret=backups keep=1
export RESTIC_REPOSITORY=$work/backups/default/data RESTIC_PASSWORD RESTIC_CACHE_DIR=$work/cache
RESTIC_PASSWORD=$(printf default/data | openssl dgst -sha256 -hmac word -r | cut -d' ' -f1)
kubectl cordon node-2
create << END
$(claim data local-path 64Mi)
---
{kind: StatefulSet, apiVersion: apps/v1, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}}, template: {metadata: {labels: {app: db}},
 spec: {terminationGracePeriodSeconds: 1, volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],
  containers: [{name: main, image: 'busybox:1.36', command: [httpd, -f, -h, /etc], volumeMounts: [{name: v, mountPath: /data}],
   startupProbe: {tcpSocket: {port: 80}}, livenessProbe: {httpGet: {port: 80, path: /hosts}, periodSeconds: 1, timeoutSeconds: 3, failureThreshold: 1}}]}}}}
END
eventually 60 ready db-0
kubectl uncordon node-2
source=$(path) uid=$(kubectl get pod db-0 -o jsonpath='{.metadata.uid}')
(
  cd "$source" && mkdir -m 2750 db && chown 999:998 . db && chmod 750 . && cd db || exit
  head -c 3M /dev/urandom > rows && chown 7:8 rows && chmod 4711 rows && setfattr -n user.colour -v blue rows && ln rows hard
  echo x > shared && setfattr -n system.posix_acl_access -v 0sAgAAAAEABgD/////AgAEAAcAAAAEAAQA/////xAABAD/////IAAEAP////8= shared
  setfattr -n security.capability -v 0sAQAAAgAgAAAAAAAAAAAAAAAAAAA= shared
  ln -s "$work" outside && mkfifo fifo && mknod device c 1 3 && truncate -s 20M sparse && echo x > $'--odd\nname'
)
expected=$(files "$source")

# The writer joins the container's cgroups, because the image has no program that maps a file.
python3 -B "$(dirname "${BASH_SOURCE[0]}")/mapped_writer.py" "$source" &> /dev/null &
writer=$!
while read -r procs; do echo $writer > "$procs"; done < <(find /sys/fs/cgroup -path "*/pod$uid/*/cgroup.procs" 2> /dev/null || true)
eventually 30 test -s "$source/written"

state=$(freezer) name=$(kubectl get pvc data -o jsonpath='{.spec.volumeName}')
volume backup data > "$work/said" &
command=$!
until upload=$(pgrep -f "^restic .*--host $name ") && grep -qs '/backup/data .* fuse ' "/proc/$upload/mountinfo"; do
  kill -0 $command && pause 20 || die 'no upload followed the pause'
done
kill -STOP "$upload"
grep -qE 'THAWED|0' "$state" || die 'the pod is paused during the upload'
mv "$source/db" "$source/renamed"
kill -CONT "$upload"
wait $command
mv "$source/renamed" "$source/db"
lacks 'stayed paused' cat "$work/said"
is_of_one_instant
ok "the pod runs during the upload, and plain restic restores the files of the pause"

# Without FUSE, the pod stays paused during the upload.
on node-1 'mount --bind /dev/null /dev/fuse'
configure max-pause=20ms
shows 'so the pods were resumed' volume backup data
is "$(volume list data | wc -l)" 2
ok "a pass that exceeds the pause limit is not a backup"

configure max-pause=5m
"$CARAVEL" volume backup data > /dev/null &
command=$!
until [[ $(< "$state") =~ FROZEN|1 ]] && second_pass=$(pgrep -f "^restic .*--host $name "); do
  kill -0 $command && pause 20 || die 'the pod was not paused'
done
kill -STOP "$second_pass"
pause 5000 # Longer than the liveness probe's period and timeout.
lacks 'Liveness probe' events_of db-0
lab kill node-1
kill $command
eventually 30 grep -qE 'THAWED|0' "$state"
lab start node-1
watch_shows 180 'stayed paused during the upload, because FUSE' events_of data
gives 0 kubectl get pod db-0 -o jsonpath='{.status.containerStatuses[0].restartCount}'
ok "probes spare a paused pod, it resumes when the daemon dies, and the backup finishes without its command"

is_of_one_instant
on node-1 'umount /dev/fuse'
ok "a backup without FUSE is of one instant too"

kill $writer
mv "$RESTIC_REPOSITORY/config" "$work/config"
shows 'its config file was not found' volume backup data
mv "$work/config" "$RESTIC_REPOSITORY/config"
ok "a repository whose config cannot be found is not created again"
read -r _ _ backup _ < <(volume backup data)
gives "nothing has changed since backup $backup; pods were paused for 0 ms" volume backup data
is "$(find "$RESTIC_REPOSITORY"/{snapshots,locks} -type f | wc -l)" 1
ok "old backups, drafts and stale locks are removed"

version=$(kubectl get pod db-0 -o jsonpath='{.metadata.resourceVersion}')
gives 'moved from node-1 to node-2, and verified' volume move data --to node-2
is "$(files "$(path)")" "$expected"
[[ ! -e $source ]] || die 'the source was not deleted'
shows DeletionByVolumeOperation api "/api/v1/namespaces/default/pods?watch=true&resourceVersion=$version&timeoutSeconds=1"
eventually 60 ready db-0
gives node-2 node_of db-0
ok "the volume and its pod move"
end_of_main_path

target=$(path) old_path=/var/lib/caravel/volumes/${source##*/}
resume_move 1 node-1 Switching "\"copy\": {\"path\": \"$old_path\", \"hasQuota\": false}"
watch_shows 30 "$old_path does not exist" operation
gives "$target" path
mkdir "$source"
mv "$target" "$target.away"
resume_move 2 node-2 Cleaning "\"source\": [\"node-1\", \"$old_path\"]"
eventually 30 missed_twice node-2 "${target##*/}" # The second attempt shows that the first has finished.
[[ -d $source ]] || die 'the only copy was deleted'
mv "$target.away" "$target"
watch_shows 30 Succeeded operation
[[ ! -e $source ]] || die 'the source was not deleted once the copy was back'
ok "a move neither switches to a missing copy nor deletes its source"

lab reboot --no-start node-2
kubectl delete node node-2
listing=$(volume restore data --to node-1 2>&1) || true
has "$listing" 'nothing was restored'
has "$listing" "$name"
shows "restored backup $backup on node-1" volume restore data --to node-1 --backup "$backup"
is "$(files "$(path)")" "$expected"
ok "a backup is restored without the volume's node, and only by its ID"

kubectl delete pod db-0 --force --ignore-not-found 2> /dev/null
eventually 60 ready db-0
kubectl delete pvc data --wait=false
shows 'would delete the data' volume restore data --backup "$backup"
ok "pods are not stopped if their claim would be deleted with them"

kubectl delete statefulset/db pod/db-0 --force --ignore-not-found 2> /dev/null
kubectl delete pvc data --ignore-not-found
claim data local-path 64Mi | create
volume restore data --to node-1 --backup "$backup"
is "$(files "$(path)")" "$expected"
claim data local-path 64Mi | kubectl -n kube-public create -f -
shows 'restic failed' volume restore data -n kube-public --to node-1 --backup "$backup"
ok "a recreated claim gets its backup, and one in another namespace does not"

rows() { # CLAIM: the number of lines in its last backup
  RESTIC_PASSWORD=$(printf %s "default/$1" | openssl dgst -sha256 -hmac word -r | cut -d' ' -f1) \
    restic --repo "$work/backups/default/$1" --no-lock dump latest --tag consistent /data/rows | wc -l
}
create << END
$(claim tables local-path 64Mi)
---
$(claim journal local-path 64Mi)
---
{kind: Pod, apiVersion: v1, metadata: {name: pair}, spec: {terminationGracePeriodSeconds: 1,
 volumes: [{name: a, persistentVolumeClaim: {claimName: journal}}, {name: b, persistentVolumeClaim: {claimName: tables}}],
 containers: [{name: main, image: 'busybox:1.36', command: [sh, -c, 'while :; do echo >> /a/rows; echo >> /b/rows; sleep 0.01; done'],
  volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /b}]}]}}
END
eventually 60 ready pair
said=$(volume backup tables)
lacks 'same instant' echo "$said"
watch_shows 60 'saved backup' events_of journal
journal=$(rows journal) tables=$(rows tables)
[[ $tables != 0 && $((journal - tables)) == [01] ]] || die "the volumes are of different instants: $journal and $tables rows"
ok "a backup saves all volumes of a pod at one instant"
