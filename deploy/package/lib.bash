# shellcheck shell=bash
# Sourced by the scripts that build packages and virtual machines. An architecture has its Debian name: amd64 or arm64.
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# Libraries and compilers for other architectures.
CROSS_DIR=${CROSS_DIR:-/var/cache/caravel-cross}
fail() { echo "${0##*/}: $*" >&2 && exit 1; }

architecture() { # NAME: accepts the kernel's names too
  case $1 in
    amd64 | x86_64) echo amd64 ;;
    arm64 | aarch64) echo arm64 ;;
    *) fail "unsupported architecture '$1': use amd64 or arm64" ;;
  esac
}
host_architecture() { architecture "$(uname -m)"; }
machine() { if [[ $1 == arm64 ]]; then echo aarch64; else echo x86_64; fi; } # ARCH: as `uname -m` and RPM name it
rust_target() { echo "$(machine "$1")-unknown-linux-gnu"; }                  # ARCH

# With LTO, the linker finds libc's sync_file_range before the store's replacement in barrier.c, and rejects the second one.
static_link_flag() { echo -Wl,-z,muldefs,--defsym=sync_file_range=fdatasync; }
is_static() { [[ $(readelf --program-headers --dynamic "$1" 2> /dev/null) != *@(INTERP|NEEDED)* ]]; } # PROGRAM
architecture_of() { # PROGRAM: a script has this machine's
  case $(LC_ALL=C readelf --file-header "$1" 2> /dev/null | sed -n 's/^ *Machine: *//p') in
    AArch64) echo arm64 ;;
    *X86-64) echo amd64 ;;
    '') host_architecture ;;
    *) fail "$1 is neither for amd64 nor for arm64" ;;
  esac
}
run_program() { # PROGRAM ARGUMENT...: under emulation if it is for another architecture
  local arch
  arch=$(architecture_of "$1")
  if [[ $arch == "$(host_architecture)" ]]; then "$@"; else "qemu-$(machine "$arch")" "$@"; fi
}
version_of() { run_program "$1" version | cut -d' ' -f2; } # PROGRAM
# The date of every packaged file.
source_date() { echo "${SOURCE_DATE_EPOCH:-$(git -C "$top" log -1 --format=%ct 2> /dev/null || echo 0)}"; }

# Where this machine's Debian packages come from. It may have either form of the file, or both.
debian_mirror() {
  local mirror
  mirror=$(cat /etc/apt/sources.list /etc/apt/sources.list.d/debian.sources 2> /dev/null |
    sed -nE 's/^deb (\[[^]]*\] )?([^ ]+) .*/\2/p; s/^URIs: *([^ ]+).*/\1/p' | sed -n 1p || true)
  echo "${mirror:-http://deb.debian.org/debian}"
}

# Downloads Debian packages for any architecture. apt checks their signatures; this machine's apt and dpkg learn nothing of it.
#   WITH_DEPENDENCIES=1  also everything that they depend on
#   WITH_DEPENDENCIES=missing  only those dependencies that this machine lacks
#   SUITES='a b'         from these suites, and not from this machine's sources
download_debs() ( # ARCH DIRECTORY PACKAGE...
  local work suite
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  mkdir -p "$work"/{lists/partial,archives/partial,none} "$2"
  if [[ ${WITH_DEPENDENCIES:-} == missing ]]; then cat /var/lib/dpkg/status; fi > "$work/status"
  local apt=(apt-get -qq -y -o "APT::Architecture=$1" -o "APT::Architectures=$1" -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work"
    -o "Dir::State::status=$work/status" -o "APT::Sandbox::User=$(id -un)" -o Acquire::Languages=none -o Debug::NoLocking=1)
  if [[ -n ${SUITES:-} ]]; then
    for suite in $SUITES; do echo "deb $(debian_mirror) $suite main"; done > "$work/sources.list"
    apt+=(-o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/none")
  fi
  "${apt[@]}" update || echo 'some package lists are missing; continuing with the others' >&2
  if [[ -n ${WITH_DEPENDENCIES:-} ]]; then
    "${apt[@]}" --no-install-recommends --download-only install "${@:3}"
  else
    (cd "$work/archives" && "${apt[@]}" download "${@:3}")
  fi || fail "could not download ${*:3} for $1"
  mv "$work"/archives/*.deb "$2/"
)

# Unpacks them without installing them. DIRECTORY appears whole or not at all, and its file `sources` lists the source packages.
unpack_debs() ( # ARCH DIRECTORY PACKAGE...
  local work package
  mkdir -p "$(dirname "$2")"
  work=$(mktemp -d "$2.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  download_debs "$1" "$work" "${@:3}" || exit
  for package in "$work"/*.deb; do
    dpkg-deb --extract "$package" "$work/root" || fail "could not unpack $package"
    dpkg-deb --show --showformat '${source:Package} ${source:Version}\n' "$package" >> "$work/root/sources"
  done
  mv -T "$work/root" "$2"
)

# The C libraries in the static program, as lines of "SOURCE-PACKAGE VERSION".
c_libraries() { # ARCH
  if ! command -v apt-get > /dev/null; then
    getconf GNU_LIBC_VERSION
    echo "libseccomp $(pkg-config --modversion libseccomp)"
  elif [[ $1 == "$(host_architecture)" ]]; then
    dpkg-query --show --showformat '${source:Package} ${source:Version}\n' "libc6-dev:$1" "libseccomp-dev:$1"
  else
    dpkg-query --show --showformat 'glibc ${Version}\n' "libc6-dev-$1-cross"
    cat "$CROSS_DIR/$1/libraries/sources"
  fi
}
