# shellcheck shell=bash
# Sets OLD to the program of an earlier release, unless it is set. The commit RELEASE is built once.
# shellcheck disable=SC2154 # tests/chaos/lib.bash sets $top
: "${RELEASE:=c5714c65}"
if [[ -z ${OLD:-} ]]; then
  tree=$(realpath -m "${CARGO_TARGET_DIR:-$top/target}/release-$RELEASE")
  OLD=$tree/target/debug/caravel
  if [[ ! -x $OLD ]]; then
    mkdir -p "$tree"
    git -C "$top" archive "$RELEASE" | tar -x -C "$tree"
    (cd "$tree" && CARGO_TARGET_DIR=$tree/target cargo build --locked -p caravel)
  fi
fi
