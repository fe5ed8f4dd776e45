# shellcheck shell=bash
# Sets OLD to the program of an earlier release, unless it is set. RELEASE names a folder here, and its commit is built once.
# shellcheck disable=SC2154 # tests/chaos/lib.bash sets $top
: "${RELEASE:=0.5.0}"
if [[ -z ${OLD:-} ]]; then
  tree=$(realpath -m "${CARGO_TARGET_DIR:-$top/target}/release-$RELEASE")
  OLD=$tree/target/debug/caravel
  if [[ ! -x $OLD ]]; then
    mkdir -p "$tree"
    # The folders of the releases before 0.5.0 are named after their commits.
    git -C "$top" archive "${RELEASE/#0.5.0/aa401428}" | tar -x -C "$tree"
    (cd "$tree" && CARGO_TARGET_DIR=$tree/target cargo build --locked -p caravel)
  fi
fi
