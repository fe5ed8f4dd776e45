#!/usr/bin/env bash
# Every caravel and kubectl command of docs/start/install.md and docs/operate/cluster.md, as written, with the Debian package's program on three emptied hosts of a lab.
# These have no systemd, so the daemons are started as `caravel install` says for that case.
# seconds: 20
# long: 35 data
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
docs=$(dirname "${BASH_SOURCE[0]}")/../../../docs
work=$(mktemp -d)
LAB=$work/lab
trap '(($? == 0)) || tail -n 15 "$work"/*.log || true; lab down > /dev/null 2>&1; rm -rf "$work"' EXIT
mkdir "$work/bin" "$work/no-images"
# The program of the Debian package, with nothing of the checkout around it.
DPKG_DEB_COMPRESSOR_TYPE=none "$docs/../deploy/package/make-deb" "$CARAVEL" "$work/package" > /dev/null
dpkg-deb --extract "$work"/package/caravel_*.deb "$work/package"
(cd "$work/package" && ls lib/systemd/system/caravel{,-server,-node}.service usr/share/man/man1/caravel.1.gz usr/share/bash-completion/completions/caravel) > /dev/null
dpkg-deb --info "$work"/package/caravel_*.deb postinst > /dev/null
mv "$work/package/usr/bin/caravel" "$work/bin/caravel"
{
  grep -ohP '(`|^ *)\K(caravel|kubectl) [^`]+' "$docs"/{start/install,operate/cluster}.md
  grep -ohP '`\Kcaravel snapshot \w+ FILE[^`]*' "$docs/operate/backups.md"
} | sort -u > "$work/documented"
lab up --isolated --servers 1 --nodes 2 --images "$work/no-images"
eval "$(lab env)"
first=server-1 second=node-1 node=node-2
cgroup=$(sed -n 's/^cgroup-parent: //p' "$LAB/hosts/$node/etc/config.yaml")
address=$(sed -n 's/^advertise-address: //p' "$LAB/hosts/$first/etc/config.yaml")

on() { lab exec "$1" -- env PATH="/usr/local/sbin:$PATH" KUBECONFIG=/etc/caravel/kubeconfig.yaml sh -c "$2"; } # HOST LINE
manual() { # HOST LINE [PLACEHOLDER=VALUE]...
  local line=$2 pair
  echo "$line" >> "$work/typed"
  for pair in "${@:3}"; do line=${line/"${pair%%=*}"/"${pair#*=}"}; done
  # It asks, and only a terminal may answer.
  [[ $line != 'caravel uninstall'* ]] || line="echo y | script -qec '$line' /dev/null"
  on "$1" "$line"
}
# Cgroups are the machine's: this keeps a host's pods, and what it uninstalls, inside the lab.
confine() { echo "cgroup-parent: ${cgroup%/*}/$1" > "$LAB/hosts/$1/etc/config.yaml"; }
empty() {
  confine "$1"
  has "$(manual "$1" 'caravel uninstall')" 'Caravel was removed'
  confine "$1"
}
start() { { on "$1" "echo \$\$ > $work/$1.pid; exec $2" || true; } >> "$work/$1.log" 2>&1 & } # HOST LINE
stop() {
  kill "$(< "$work/$1.pid")"
  eventually 60 test ! -e "/proc/$(< "$work/$1.pid")"
}
install() { # as manual; then runs the last line that it printed
  local said
  said=$(manual "$@")
  has "$said" 'Run it yourself'
  start "$1" "${said##*$'\n'}"
}
shows() { "${@:2}" | grep -E -- "$1"; } # PATTERN COMMAND...
serves() { eventually 120 on "$1" 'kubectl get --raw /readyz'; }
two_vote() { [[ $(on $first 'caravel member list --output json' | grep -c '"voter"') == 2 ]]; }

for host in $node $second $first; do
  lab kill "$host"
  # In the host's mount namespace. A program that lies there is not copied into the machine's /usr/local/bin.
  on "$host" "mount --bind $work/bin /usr/local/sbin"
  empty "$host"
done

on $node 'caravel check' > /dev/null
install $node 'caravel install up'
eventually 120 shows ' Ready ' manual $node 'kubectl get nodes'
eventually 60 shows control-plane manual $node 'kubectl get nodes'
has "$(manual $node 'caravel uninstall --keep-data')" 'Caravel was removed'
on $node 'ls /etc/caravel/keys /etc/caravel/config.yaml /var/lib/caravel/server/db' > /dev/null
empty $node
ok 'one machine: installed and removed'

has "$(manual $first 'caravel server --help')" --snapshot-retention
# Nothing listens there, so that an order fails and has its metric.
for host in $first $second; do echo 'acme-directory: https://127.0.0.1:14000/dir' >> "$LAB/hosts/$host/etc/config.yaml"; done
install $first 'caravel install server'
serves $first
token=$(manual $first 'caravel token create')
install $node 'caravel install node --server=https://ADDRESS:6443 --token=TOKEN' ADDRESS="$address" TOKEN="$token"
eventually 120 shows ' Ready ' on $first 'kubectl get nodes'
id=${token#*::} id=${id%%:*}
has "$(manual $first 'caravel token list')" "$id"
manual $first 'caravel token delete ID' ID="$id"
has "$(manual $first 'caravel certificate list')" "$node"
eventually 60 manual $first 'caravel doctor'
eventually 60 on $first "caravel doctor --bundle $work/bundle.tar.gz"
manual $first 'caravel kubeconfig --server https://ADDRESS:6443 > caravel.yaml' ADDRESS="$address" caravel.yaml="$work/laptop.yaml"
eventually 60 kubectl --kubeconfig "$work/laptop.yaml" get node $node
manifests=/var/lib/caravel/server/manifests
on $first "mkdir -p $manifests"
manual $first 'kubectl create deployment web --image=nginx:1.23 --dry-run=client --output yaml > web.part' \
  web.part=$manifests/web.part 'deployment web=deployment web --replicas=0'
on $first "mv $manifests/web.part $manifests/web.yaml"
eventually 60 shows AppliedManifest manual $first \
  'kubectl get events --namespace kube-system --field-selector involvedObject.kind=Manifest --watch' --watch=
join=$(manual $first 'caravel member add')
install $second 'caravel install server --join=https://ADDRESS:6443 --token=TOKEN' ADDRESS="$address" TOKEN="${join##* }"
serves $second
eventually 120 two_vote
eventually 60 shows $second manual $first 'caravel member list'
eventually 60 manual $first 'caravel member transfer-leadership'
eventually 60 manual $first 'caravel certificate rotate-keys'
ok 'several machines: joined and operated'
end_of_main_path

backup=FILE=$work/one.snapshot
eventually 60 on $first 'kubectl annotate --overwrite namespace default state=saved'
eventually 60 manual $first 'caravel snapshot save FILE' "$backup"
has "$(manual $first 'caravel snapshot verify FILE' "$backup")" 'whole: '
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own.test -keyout "$work/key" -out "$work/crt" 2> /dev/null
on $first "kubectl create secret tls own --cert=$work/crt --key=$work/key"
on $first 'kubectl create ingress sites --rule=own.test/=web:80,tls=own --rule=ordered.test/=web:80,tls=ordered --annotation=caravel.io/acme=true'
metrics() { for host in $first $second; do on "$host" 'kubectl get --raw /metrics'; done; }
# The series of volume backups need a claim with a repository, so storage/volume-backup-status.sh checks those.
for series in $(grep -oP '^\| `\Kcaravel_(?!volume_backup_)\w+' "$docs/operate/monitoring.md"); do eventually 60 shows "^$series" metrics; done
on $first 'kubectl delete ingress sites'
for page in metrics{,/resource,/cadvisor}; do eventually 60 on $first "kubectl get --raw /api/v1/nodes/$node/proxy/$page"; done
eventually 60 on $first 'kubectl annotate --overwrite namespace default state=later'
restored() {
  start "$1" 'caravel server'
  serves "$1"
  is "$(on "$1" 'kubectl get namespace default --output jsonpath={.metadata.annotations.state}')" saved
}
stop $second
stop $first
on $second 'mv /var/lib/caravel/server /var/lib/caravel/server.old'
manual $first 'caravel snapshot restore FILE --replace' "$backup"
restored $first
on $second "sed -Ei '/^(join:|token:|token-file:| *- https:)/d' /etc/caravel/config.yaml"
join=$(manual $first 'caravel member add')
install $second 'caravel install up --join=https://ADDRESS:6443 --token=TOKEN' ADDRESS="$address" TOKEN="${join##* }"
serves $second
eventually 120 two_vote
eventually 120 shows ' Ready ' on $first "kubectl get node $second"
ok 'a backup is restored, and the other server joins again, with a node'

eventually 60 manual $first 'kubectl drain NODE --ignore-daemonsets' NODE=$node
empty $node
eventually 60 manual $first 'kubectl delete node NODE' NODE=$node
eventually 60 manual $first 'caravel member remove NAME' NAME=$second
empty $second
stop $first
manual $node 'caravel snapshot restore FILE --keys DIR' DIR="$LAB/hosts/$first/etc/keys" "$backup"
restored $node
ok 'a node and a server leave; the backup is restored on a new machine'

sort -u "$work/typed" | diff "$work/documented" - || die 'the manual (<) and this test (>) have different commands'
ok "all $(wc -l < "$work/documented") commands of the manual"
