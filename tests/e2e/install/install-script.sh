#!/usr/bin/env bash
# install.sh against a release in a folder and on a loopback server, and the RPM with its scriptlets. Package managers, systemctl and
# `caravel install` only record their calls: `make vm` runs the real ones.
# seconds: 15
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/skip.bash"
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
if [[ -z ${IN_NAMESPACES:-} ]]; then
  IN_NAMESPACES=1 exec unshare --mount --net bash "$0"
fi
top=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../..")
work=$(mktemp -d) server=''
trap '[[ -z $server ]] || kill "$server"; rm -rf "$work"' EXIT
release=$work/release machine=$(uname -m) arch=$(dpkg --print-architecture)
ip link set lo up
mkdir "$work"/{bin,tmp}

# A wrapper stands in for an optimized program: a debug build takes long to compress, and is not packaged.
cat > "$work/program" << END
#!/bin/sh
[ "\$1" != version ] || exec "$CARAVEL" version 2> /dev/null
[ "\$1" = install ] || exec "$CARAVEL" "\$@"
echo "caravel \$* [\${CARAVEL_TOKEN:-}|\${CARAVEL_JOIN_TOKEN:-}]\${K3S_TOKEN:-}" >> $work/calls
END
chmod +x "$work/program"
"$top/deploy/package/make-packages" "$arch" "$work/program" "$work/package" > /dev/null
"$top/deploy/package/make-release" "$release" "$work/package" > /dev/null
program=$(cd "$release" && echo caravel-*-linux-"$machine")
python3 - "$release/$program.cdx.json" << 'END'
import json, sys
names = {component["name"] for component in json.load(open(sys.argv[1]))["components"]}
assert {"tokio", "preact", "glibc", "libseccomp"} <= names and not {"proptest", "eslint"} & names
END
echo 'ok   the bill of materials lists what is in the program, and no test dependency'

for tool in sh cat cp chmod curl dirname grep gzip id mktemp rm sha256sum uname; do ln -s "$(command -v $tool)" "$work/bin/"; done
mock() { printf '#!/bin/sh\n%s\n' "$2" > "$work/bin/$1" && chmod +x "$work/bin/$1"; } # NAME CODE
mount -t tmpfs none /run
mkdir -p /run/systemd/system
mock systemctl "if [ \$1 = is-active ]; then [ \$3 = caravel-node.service ]; else echo \"\$*\" >> $work/calls; fi"
rpm=(rpm --dbpath "$work/db")
scriptlet() { # TAG INSTALLED-VERSIONS
  : > "$work/calls"
  PATH=$work/bin sh -c "$("${rpm[@]}" --query --package --queryformat "%{$1}" "$release"/*.rpm)" - "$2" > /dev/null
  paste -sd, "$work/calls"
}
[[ $("${rpm[@]}" --checksig "$release"/*.rpm) == *'digests OK' ]]
[[ $("${rpm[@]}" --query --package --list "$release"/*.rpm) == /usr/bin/caravel*/usr/lib/systemd/system/caravel-node.service*/caravel.1.gz* ]]
[[ $(scriptlet POSTIN 1) == daemon-reload ]]
[[ $(scriptlet POSTIN 2) == 'daemon-reload,restart caravel-node.service' ]]
for stage in PREUN POSTUN; do
  scriptlet $stage 1 > /dev/null
  [[ ! -s $work/calls ]]
done
[[ $(scriptlet PREUN 0) == 'disable --now '* ]]
[[ $(scriptlet POSTUN 0) == daemon-reload ]]
echo "ok   the RPM's upgrade restarts the running daemons, and its removal stops them"

python3 -u -m http.server --bind 127.0.0.1 --directory "$work" 8000 > "$work/http.log" 2>&1 &
server=$!
url=http://127.0.0.1:8000/release pinned=$(sha256sum < "$release/SHA256SUMS" | cut -d' ' -f1)
curl --noproxy '*' --silent --fail --retry 60 --retry-delay 1 --retry-connrefused --output /dev/null "$url/SHA256SUMS"
# Hides this machine's own installation, if it has one.
mount -t tmpfs none /usr/local/bin
[[ ! -e /usr/bin/caravel ]] || mount --bind /dev/null /usr/bin/caravel

script=$top/install.sh
run() { # ARGUMENT...: prints the script's errors, then the recorded calls
  : > "$work/calls"
  { setsid --wait env -i PATH="$work/bin" TMPDIR="$work/tmp" ${token:+"${variable:-CARAVEL_TOKEN}=$token"} sh "$script" "$@" > /dev/null || echo failed; } 2>&1
  cat "$work/calls"
  ls -A "$work/tmp"
}
gives() { # PATTERN ARGUMENT...
  local output
  output=$(run "${@:2}" | paste -sd,)
  # shellcheck disable=SC2053 # A pattern.
  [[ $output == $1 ]] || { echo "install.sh ${*:2}: expected $1, not $output" >&2 && return 1; }
}
refuses() { gives "*$1*; nothing was changed,failed" "${@:2}"; }

gives 'caravel install up --node-name=a \[|]' --from "$release" up --node-name=a
script=$release/install.sh gives 'caravel install server \[|]' server
token=secret gives 'caravel install node --server=S \[secret|]' --from="$url/" --sha256="$pinned" node --server=S
token=secret gives 'caravel install server --join=S \[|secret]' --from "$release" server --join=S
gives '' --from "$release" up --dry-run
echo 'ok   install.sh installs from a folder and a URL, and hands the token on in the environment'

refuses 'name the release' up
refuses 'process list' --from "$release" node --token=secret
refuses 'process list' --from http://user:secret@127.0.0.1:8000 --sha256 "$pinned" up
refuses 'pass --sha256' --from "$url" up
refuses 'could not get' --from "$url/absent" --sha256 "$pinned" up
refuses 'SHA256SUMS is damaged' --from "$url" --sha256 "$(sha256sum < /dev/null | cut -d' ' -f1)" up
damaged() { # MESSAGE CODE
  rm -rf "$work/damaged" && cp -r "$release" "$work/damaged"
  (cd "$work/damaged" && eval "$2")
  refuses "$1" --from "$work/damaged" up
}
damaged 'damaged or incomplete' "truncate -s -1 $program"
damaged 'damaged or incomplete' "sed -i s/echo/ECHO/ $program"
damaged 'lists no program' 'truncate -s 70 SHA256SUMS'
damaged 'lists no program' "sed -i 's|  caravel-|  ../release/caravel-|' SHA256SUMS"
damaged 'several versions' "echo '$pinned  caravel-9.0.0-linux-$machine' >> SHA256SUMS"
for cut in 2 30 300 3000; do
  head -c -$cut "$top/install.sh" > "$work/cut.sh"
  script=$work/cut.sh gives '*,failed' --from "$release" up
done
echo 'ok   a damaged or truncated file, list or script changes nothing'

# Each fails, so that no installed /usr/bin/caravel is ever run.
for manager in apt-get dnf; do mock $manager "echo \"$manager \$* [\${CARAVEL_TOKEN:-}\${K3S_TOKEN:-}]\" >> $work/calls; false"; done
mock rpm false
mock nft true
mock dpkg "echo $arch"
token=secret gives "*could not install*,failed,apt-get * install */caravel_*_$arch.deb \[]" --from "$release" up
variable=K3S_TOKEN token=secret gives "*,apt-get * install *.deb \[]" --from "$release" up
mock dpkg 'echo armhf'
variable=K3S_TOKEN token=secret gives 'caravel install node -s https://a \[|]secret' --from "$release" --format program node -s https://a
gives "*,failed,dnf -y install */caravel-*.$machine.rpm \[]" --from "$release" up
installed() { printf '#!/bin/sh\necho caravel %s\n' "$1" > /usr/local/bin/caravel && chmod +x /usr/local/bin/caravel; } # VERSION
for version in 0.0.99 "$("$CARAVEL" version | cut -d' ' -f2)"; do
  installed "$version"
  gives 'caravel install up \[|]' --from "$release" up
done
installed 100.0.0
refuses 'older than the installed caravel 100.0.0' --from "$release" up
rm "$work/bin/uname"
mock uname '[ "$1" = -s ] && echo Linux || echo armv7l'
refuses '64-bit' --from "$release" up
echo 'ok   it picks the format and the architecture of the machine, and refuses a downgrade'
