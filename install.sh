#!/bin/sh
# Installs Caravel from a release: picks the file for this machine, verifies it, installs it, and runs `caravel install`.
# The braces make the shell read the whole script first, so a truncated copy does nothing.
{
set -eu

usage() {
  cat << 'END'
Usage: sh install.sh [OPTION...] up|server|node [FLAG...]

  --from URL|FOLDER   the release: where SHA256SUMS and the files that it lists are. Default: this script's folder
  --sha256 DIGEST     the expected SHA-256 of SHA256SUMS. Required with an http:// URL
  --format FORMAT     deb, rpm or program (one file in /usr/local/bin). Default: what this machine uses.
                      `caravel upgrade apply` upgrades only the format program
  --dry-run           download and verify only

  up       a server that also runs pods, as `k3s server` does: start with this
  server   a server without pods
  node     a machine that runs pods, with a token from `caravel token create` on a server

Run it as root. The FLAGs are those of `caravel install`. To join a cluster, pass --server=URL (node) or --join=URL (server). The join
token is read from CARAVEL_TOKEN, from --token-file=FILE, or from the terminal.
END
}

say() { printf '==> %s\n' "$*"; }
fail() { printf 'install.sh: %s\n' "$*" >&2 && exit 1; }
refuse() { fail "$*; nothing was changed"; }
has() { command -v "$1" > /dev/null 2>&1; }

detect_architecture() {
  [ "$(uname -s)" = Linux ] || refuse 'Caravel runs on Linux only'
  case $(uname -m) in
    x86_64 | amd64) machine=x86_64 arch=amd64 ;;
    aarch64 | arm64) machine=aarch64 arch=arm64 ;;
    arm*) refuse 'Caravel needs a 64-bit kernel: on a Raspberry Pi 3 or later, install a 64-bit system' ;;
    *) refuse "there is no Caravel for $(uname -m), only for x86_64 and aarch64" ;;
  esac
}

# A machine keeps the format that it has. A 32-bit Debian on a 64-bit kernel cannot take the package, but runs the static program.
detect_format() {
  if [ -e /usr/local/bin/caravel ]; then
    echo program
  elif [ -e /etc/debian_version ] && has apt-get && [ "$(dpkg --print-architecture 2> /dev/null)" = "$arch" ]; then
    echo deb
  elif [ ! -e /run/ostree-booted ] && has rpm && { has dnf || has yum || { has zypper && ! has transactional-update; }; }; then
    echo rpm
  else
    echo program
  fi
}

check_source() {
  if [ -z "$from" ]; then
    if [ ! -f "$0" ] || [ ! -f "$(dirname "$0")/SHA256SUMS" ]; then refuse 'name the release with --from URL or --from FOLDER'; fi
    from=$(dirname "$0")
  fi
  host=${from#*://}
  case $from in
    *://*) case ${host%%/*} in *@*) refuse 'a password in the URL would show in the process list: put it in ~/.netrc' ;; esac ;;
  esac
  case $from in
    https://*) has curl || [ -n "$pinned" ] || refuse 'wget would follow a redirect to http://: install curl, or pass --sha256' ;;
    http://*) [ -n "$pinned" ] || refuse 'anyone on the network can change what http:// serves: use https://, or pass --sha256' ;;
    *://*) refuse "$from is not an https:// or http:// URL" ;;
    *) [ -d "$from" ] || refuse "$from is not a folder" ;;
  esac
}

fetch() { # NAME MOST-BYTES: into $work. A folder's files are copied too, so that what is verified is what is installed.
  location=${from%/}/$1
  case $from in
    *://*)
      if has curl; then
        curl --fail --silent --show-error --location --proto-redir "=https,${from%%:*}" --netrc-optional --retry 2 --connect-timeout 30 \
          --speed-limit 1 --speed-time 60 --max-filesize "$2" --output "$work/$1" "$location"
      elif has wget; then
        wget -q -T 60 -O "$work/$1" "$location"
      else
        refuse 'neither curl nor wget is installed'
      fi
      ;;
    *) cp -- "$location" "$work/$1" ;;
  esac || refuse "could not get $location"
}

verify() { # NAME DIGEST
  actual=$(sha256sum < "$work/$1") || refuse 'sha256sum failed'
  [ "${actual%% *}" = "$2" ] || refuse "$1 is damaged or incomplete: its SHA-256 is ${actual%% *}, not $2"
}

# Sets $file and $digest. The patterns admit no slash, so the list cannot name a file elsewhere.
pick() {
  version='[0-9][0-9A-Za-z.+~-]*'
  case $format in
    deb) pattern="caravel_${version}_$arch\\.deb" ;;
    rpm) pattern="caravel-$version\\.$machine\\.rpm" ;;
    program) pattern="caravel-$version-linux-$machine" ;;
  esac
  case $(grep -Ec "^[0-9a-f]{64} [ *]$pattern\$" "$work/SHA256SUMS") in
    0) refuse "SHA256SUMS in $from lists no $format for $machine" ;;
    1) line=$(grep -E "^[0-9a-f]{64} [ *]$pattern\$" "$work/SHA256SUMS") ;;
    *) refuse "SHA256SUMS in $from lists several versions" ;;
  esac
  digest=${line%% *} file=${line#* ?}
}

# Older programs need not read what newer ones have stored.
refuse_downgrade() {
  [ -x "$1" ] && installed=$("$1" version 2> /dev/null) || return 0
  old=${installed#caravel }. new=${file#caravel?}.
  for _ in major minor patch; do
    [ "${old%%[!0-9]*}" -le "${new%%[!0-9]*}" ] || refuse "$file is older than the installed $installed"
    [ "${old%%[!0-9]*}" -eq "${new%%[!0-9]*}" ] || return 0
    old=${old#*.} new=${new#*.}
  done
}

ask_token() {
  (: < /dev/tty) 2> /dev/null || return 0
  terminal=$(stty -g < /dev/tty)
  stty -echo < /dev/tty
  printf 'Join token (empty if this machine has joined before): ' > /dev/tty
  read -r token < /dev/tty || true
  stty "$terminal" < /dev/tty
  echo > /dev/tty
}

install_deb() {
  has nft || apt-get -q update || true
  # apt reads the file as a user of its own.
  chmod 755 "$work" && chmod 644 "$work/$file"
  DEBIAN_FRONTEND=noninteractive apt-get -q -y install "$work/$file"
}

install_rpm() {
  if has dnf; then
    dnf -y install "$work/$file"
  elif has yum; then
    yum -y install "$work/$file"
  elif has zypper; then
    zypper --non-interactive install --allow-unsigned-rpm "$work/$file"
  else
    rpm --upgrade --replacepkgs "$work/$file"
  fi
}

clean_up() {
  [ -z "$terminal" ] || stty "$terminal" < /dev/tty
  [ -z "$work" ] || rm -rf "$work"
}

from='' pinned='' format='' dry_run='' joins='' has_token_file='' terminal='' work=''
while :; do
  case ${1:-} in
    --from=* | --sha256=* | --format=*) option=$1 && shift && set -- "${option%%=*}" "${option#*=}" "$@" ;;
    --from | --sha256 | --format)
      [ -n "${2:-}" ] || refuse "$1 needs a value"
      case $1 in --from) from=$2 ;; --sha256) pinned=$2 ;; --format) format=$2 ;; esac
      shift 2
      ;;
    --dry-run) dry_run=1 && shift ;;
    -h | --help) usage && exit ;;
    up | server | node) break ;;
    '') usage >&2 && exit 2 ;;
    *) refuse "expected an option or up, server or node, not '${1%%=*}': see --help" ;;
  esac
done
for flag; do
  case ${flag%%=*} in
    --token | -t) refuse '--token would show in the process list: set CARAVEL_TOKEN, pass --token-file, or leave it out to be asked' ;;
    --server-token) refuse '--server-token would show in the process list: set CARAVEL_SERVER_TOKEN' ;;
    --agent-token) refuse '--agent-token would show in the process list: set CARAVEL_AGENT_TOKEN' ;;
    --from | --sha256 | --format) refuse "${flag%%=*} belongs before '$1'" ;;
    --token-file) has_token_file=1 ;;
    --server | -s | --join) joins=1 ;;
    --dry-run) dry_run=1 ;;
  esac
done
# Only Caravel gets the token: not curl, nor the package manager.
token=${CARAVEL_TOKEN:-${CARAVEL_JOIN_TOKEN:-}}
server_token=${CARAVEL_SERVER_TOKEN:-}
agent_token=${CARAVEL_AGENT_TOKEN:-}
k3s_token=${K3S_TOKEN:-}
k3s_agent_token=${K3S_AGENT_TOKEN:-}
unset CARAVEL_TOKEN CARAVEL_JOIN_TOKEN CARAVEL_SERVER_TOKEN CARAVEL_AGENT_TOKEN K3S_TOKEN K3S_AGENT_TOKEN

detect_architecture
[ -n "$format" ] || format=$(detect_format)
case $format in
  deb | rpm) [ ! -e /usr/local/bin/caravel ] || refuse '/usr/local/bin/caravel would hide the packaged program: use --format program' ;;
  program) [ ! -x /usr/bin/caravel ] || refuse 'a package has installed /usr/bin/caravel: upgrade that package, or remove it' ;;
  *) refuse "--format is deb, rpm or program, not '$format'" ;;
esac
check_source
[ -n "$dry_run" ] || [ "$(id -u)" = 0 ] || refuse 'run this as root'

trap clean_up EXIT
trap 'exit 130' HUP INT TERM
work=$(mktemp -d "${TMPDIR:-/var/tmp}/caravel-install.XXXXXX")
work=$(cd "$work" && pwd)
fetch SHA256SUMS 1000000
[ -z "$pinned" ] || verify SHA256SUMS "$pinned"
pick
if [ "$format" = program ]; then refuse_downgrade /usr/local/bin/caravel; else refuse_downgrade /usr/bin/caravel; fi
say "getting $file from $from"
fetch "$file" 1000000000
verify "$file" "$digest"
say "verified $file"
[ -z "$dry_run" ] || exit 0

[ -z "$joins" ] || [ -n "$token$k3s_token$has_token_file${CARAVEL_TOKEN_FILE:-}${CARAVEL_JOIN_TOKEN_FILE:-}${K3S_TOKEN_FILE:-}" ] || ask_token
if [ "$format" = program ]; then
  # `caravel install` checks the machine before it copies itself to /usr/local/bin.
  program=$work/$file
  chmod 755 "$program"
  "$program" version > /dev/null || refuse "$file does not run in $work: if that is mounted noexec, set TMPDIR"
else
  program=/usr/bin/caravel
  # In `curl | sh`, standard input is this script.
  "install_$format" < /dev/null || fail "the package manager could not install $file"
  say "upgrade this machine with the next release's install.sh: 'caravel upgrade apply' skips packages, and needs --format program"
fi
if [ -n "$token" ] && [ "$1" = node ]; then
  export CARAVEL_TOKEN="$token"
elif [ -n "$token" ]; then
  export CARAVEL_JOIN_TOKEN="$token"
fi
[ -z "$server_token" ] || export CARAVEL_SERVER_TOKEN="$server_token"
[ -z "$agent_token" ] || export CARAVEL_AGENT_TOKEN="$agent_token"
[ -z "$k3s_token" ] || export K3S_TOKEN="$k3s_token"
[ -z "$k3s_agent_token" ] || export K3S_AGENT_TOKEN="$k3s_agent_token"
"$program" install "$@" < /dev/null || {
  status=$?
  [ "$format" = program ] || say "the package $file stays installed"
  exit $status
}
}
