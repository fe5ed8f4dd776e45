#!/usr/bin/env bash
# The scripts that run before a build: the checks of the machine, the names of missing packages, and pinned tools.
# tags: own-lab
# seconds: 5
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
setup=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/setup")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset SUDO_UID PREFLIGHT
export CARAVEL_TOOLS=$work/tools CARAVEL_TOOLS_TABLE=$work/tools.tsv CARGO_HOME=$work/cargo CARGO_TARGET_DIR=$work/target
mkdir "$work"/{fake,bare}
fake() { printf '#!/bin/sh\n%s\n' "$2" > "$work/$1" && chmod +x "$work/$1"; } # FILE BODY
fails() { if output=$("$@" 2>&1); then die "$* succeeded: $output"; fi; }

fake fake/rustc 'echo rustc 1.63.0'
fake fake/uname 'echo 5.4.0-42-generic'
fake fake/df 'echo 100'
fake fake/awk 'echo 900'
fake fake/nft 'exit 1'
PATH=$work/fake:$PATH fails "$setup/preflight" up
for text in '1.63.0 is installed' rustup 'this is 5.4.0' '100 MiB are free' '900 MiB are available' 'modprobe nf_tables'; do has "$output" "$text"; done
PATH=$work/fake:$PATH PREFLIGHT=warn "$setup/preflight" up 2> /dev/null
ok 'one run names every problem of the machine'

for row in '900 1' '8192 4' '65536 16'; do
  is "$(source "$setup/env.bash" && memory_mib() { echo "${row% *}"; } && jobs_within_memory 16 2048)" "${row#* }"
done
ok 'memory limits the jobs'

for program in bash dirname nproc awk sort sed make; do ln -s "$(command -v $program)" "$work/bare/"; done
for row in 'pacman -S gcc pkgconf libseccomp' 'dnf install gcc pkgconf-pkg-config libseccomp-devel'; do
  fake "bare/${row%% *}" 'exit 1'
  fails env PATH="$work/bare" "$setup/install-packages" build
  has "$output" "$row"
done
fake bare/cc true
fake bare/pkg-config true
env PATH="$work/bare" "$setup/install-packages" build
fails "$setup/install-packages" typo
ok "a build needs no dpkg, and other distributions' packages are named"

pin() { printf 'tool\tany\tmaker\tfile://%s\t%s\t%s\n' "$work/$1" "$2" "$(sha256sum < "$work/${3:-$1}" | cut -d' ' -f1)"; } # FILE PATH [PINNED-FILE]
fake one 'echo 1'
fake two 'echo 2'
tar -czf "$work/two.tar.gz" -C "$work" two
{ pin absent one one && pin one one; } > "$CARAVEL_TOOLS_TABLE"
has "$("$setup/install-tools" tool)" 'after this failed'
is "$("$CARAVEL_TOOLS/bin/tool")" 1
is "$("$setup/install-tools" tool && echo unchanged)" unchanged
pin two.tar.gz two > "$CARAVEL_TOOLS_TABLE"
"$setup/install-tools" tool > /dev/null
is "$("$CARAVEL_TOOLS/bin/tool")" 2
pin two two one > "$CARAVEL_TOOLS_TABLE"
fails "$setup/install-tools" tool
has "$output" 'is pinned'
[[ ! -e $CARAVEL_TOOLS/bin/tool ]]
"$setup/install-tools" 'tool?' 2> /dev/null
ok 'a tool follows its pin, falls back to its next source, and is refused if its checksum differs'

checkout="$work/a checkout" optimized=$CARGO_TARGET_DIR/release/caravel
mkdir -p "$checkout"/deploy/{setup,caravel/src} "${optimized%/*}" "$CARGO_HOME/bin"
cp "$setup"/{program,env.bash} "$checkout/deploy/setup/"
fake cargo/bin/cargo true
fake target/release/caravel true
sources=("$checkout"/{Cargo.lock,rust-toolchain.toml,deploy/caravel/{Cargo.toml,src/main.rs}})
touch -d '1 hour ago' "${sources[@]}"
printf '%s: %s\n' "$optimized" "${checkout// /\\ }/deploy/caravel/src/main.rs" > "$optimized.d"
is "$("$checkout/deploy/setup/program")" "$optimized"
for file in "${sources[@]}"; do
  touch -d '1 hour' "$file"
  is "$("$checkout/deploy/setup/program" 2> /dev/null)" "$CARGO_TARGET_DIR/debug/caravel"
  touch -d '1 hour ago' "$file"
done
ok '`make up` takes the optimized program only if it is current'
