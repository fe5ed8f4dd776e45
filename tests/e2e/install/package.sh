#!/usr/bin/env bash
# The package's maintainer scripts, against a systemctl that records its calls: an upgrade restarts the running daemons only.
# The air-gap archive, made of the program under test.
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/skip.bash"
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
scripts=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/package")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cat > "$work/systemctl" << END
#!/bin/sh
if [ "\$1" = is-active ]; then [ "\$3" = caravel-node.service ]; else echo "\$*" >> $work/calls; fi
END
chmod +x "$work/systemctl"
calls() { # SCRIPT ARGUMENTS...
  : > "$work/calls"
  unshare --mount sh -c 'mount -t tmpfs none /run && mkdir -p /run/systemd/system && exec "$@"' - \
    env PATH="$work" "$scripts/$1" "${@:2}" > /dev/null
  paste -sd, "$work/calls"
}
[[ $(calls postinst configure '') == daemon-reload ]]
[[ $(calls postinst configure 0.2.0) == 'daemon-reload,restart caravel-node.service' ]]
calls prerm upgrade 0.3.0 > /dev/null
[[ ! -s $work/calls ]]
[[ $(calls prerm remove) == 'disable --now '* ]]
[[ $(calls postrm remove) == daemon-reload ]]
echo 'ok   a package upgrade restarts the running daemons, and a removal stops them'

# The order is that of a build with LTO. The real sync_file_range would refuse these flags.
echo 'int sync_file_range(int, long, long, unsigned); int main(void) { return sync_file_range(1, 0, 0, -1); }' > "$work/sync.c"
cc -static -o "$work/sync" "$work/sync.c" -lc "$scripts/../../control/store/src/disk/backend/sled/barrier.c" \
  "$(source "$scripts/lib.bash" && static_link_flag)"
"$work/sync" > "$work/synced"
echo "ok   a static program flushes by fdatasync, also if libc is linked first"

# A wrapper stands in for the program: a debug build takes long to compress.
printf '#!/bin/sh\nexec "%s" "$@"\n' "$CARAVEL" > "$work/program"
chmod +x "$work/program"
archive=$("$scripts/make-archive" "$work/program" "$work/one" "$IMAGES/busybox.tar")
cmp "$archive" "$(umask 077 && "$scripts/make-archive" "$work/program" "$work/two" "$IMAGES/busybox.tar")"
[[ $(tar -tvf "$archive" | cut -d' ' -f2 | sort -u) == 0/0 ]]
tar -xpf "$archive" -C "$work"
cd "$work"/caravel-*/
sha256sum --check --quiet SHA256SUMS
[[ $(find . -type f ! -name SHA256SUMS | wc -l) == $(wc -l < SHA256SUMS) ]]
[[ $(find . -type f ! -perm 644) == ./caravel ]]
ls docs/start/install.md man/caravel.1 completions/caravel.bash systemd/caravel{,-server,-node}.service licenses/NOTICE > /dev/null
# Every relative link in the manual resolves inside the archive.
for page in README.md docs/*.md docs/{start,operate,workloads,reference,project}/*.md; do
  { grep -oP '\]\(\K[^):#]+(?=[)#])' "$page" || true; } | (cd "$(dirname "$page")" && xargs -r ls -d > /dev/null)
done
as_lab_host() { unshare --mount sh -c 'mount -t tmpfs caravel-lab /run && exec "$@"' - "$@"; }
[[ $(as_lab_host ./caravel --config "$work/config.yaml" install up --dry-run) == *'to /usr/local/bin/caravel'* ]]
./caravel image import --node-data-dir "$work/node" images/busybox.tar > /dev/null
echo >> images/busybox.tar
[[ $(sha256sum --check --quiet SHA256SUMS 2>&1 || true) == *'images/busybox.tar: FAILED'* ]]
echo 'ok   the air-gap archive is reproducible, and its checksums cover every file'

grep -q CARAVEL_TEST_CLOCK "$CARAVEL" || exit 0
for command in 'install up --dry-run' 'migrate check' 'upgrade preflight -- server'; do
  # shellcheck disable=SC2086 # several words
  [[ $("$CARAVEL" --config "$work/config.yaml" $command 2>&1 || echo refused) == *'has test hooks'*refused ]]
done
[[ $("$CARAVEL" version 2>&1 > /dev/null) == *'unoptimized. `make build`'* ]]
[[ $("$scripts/make-packages" "$(source "$scripts/lib.bash" && host_architecture)" "$CARAVEL" "$work/packages" 2>&1 || true) == *'is unoptimized' ]]
echo 'ok   the quick build is not installed, upgraded to or packaged outside a lab'
