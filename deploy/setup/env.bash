# shellcheck shell=bash
# The environment of builds and tests. The Makefile and the scripts that can run without it source this file.
top=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
tools=${CARAVEL_TOOLS:-$top/.tools}

# Succeeds if the checkout's owner became root with sudo. Files in the checkout are then still written as that user.
under_sudo() { ((EUID == 0 && ${SUDO_UID:-0} != 0)) && [[ $(stat -c %u "$top") == "$SUDO_UID" ]]; }
user_home() { if under_sudo; then getent passwd "$SUDO_UID" | cut -d: -f6; else echo ~; fi; }

# The available memory, or the lowest limit of this process's cgroups if that is less.
memory_mib() {
  local controllers path file
  {
    awk '/^MemAvailable:/ { print int($2 / 1024) }' /proc/meminfo
    while IFS=: read -r _ controllers path; do
      [[ -z $controllers || $controllers == memory ]] || continue
      while true; do
        for file in "/sys/fs/cgroup/$controllers$path"/memory.{max,limit_in_bytes}; do
          [[ ! -r $file || $(< "$file") == max ]] || echo $(($(< "$file") >> 20))
        done
        [[ $path ]] || break
        path=${path%/*}
      done
    done < /proc/self/cgroup
  } | sort -n | sed -n 1p
}

jobs_within_memory() { # MAXIMUM MIB-PER-JOB
  local count=$(($(memory_mib) / $2))
  echo $((count < 1 ? 1 : count < $1 ? count : $1))
}

require_optimized() { # PROGRAM
  [[ $("$1" version 2>&1) != *unoptimized* ]] || { echo "$1 is unoptimized: run \`make build\`" >&2 && exit 2; }
}

export CARGO_HOME=${CARGO_HOME:-$(user_home)/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$(user_home)/.rustup}
# Five crates need more than 1 GiB each to compile.
export CARGO_BUILD_JOBS=${CARGO_BUILD_JOBS:-$(jobs_within_memory "$(nproc)" 2048)}
# sudo's PATH lacks rustup's directory, and a user's lacks sbin.
[[ :$PATH: == *":$CARGO_HOME/bin:"* ]] || PATH=$CARGO_HOME/bin:$PATH
[[ :$PATH: == *:/usr/sbin:* ]] || PATH=$PATH:/usr/sbin:/sbin
[[ :$PATH: == *":$tools/bin:"* ]] || PATH=$tools/bin:$PATH
if under_sudo && [[ :$PATH: != *":$top/deploy/setup/sudo-bin:"* ]]; then PATH=$top/deploy/setup/sudo-bin:$PATH; fi
