#!/usr/bin/env bash
# The gRPC services beside the API, driven by Google's python client through server reflection.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
python=/var/lib/caravel-tests/grpc/bin/python
[[ -x $python ]] || die "no $python: run deploy/setup/install-packages test"
eventually 20 k get serviceaccount default
dir=$(mktemp -d)
kubectl config view --raw --minify -o json |
  "$python" "${BASH_SOURCE[0]%/*}/by_reflection.py" "$NS" "$(k create token default)" "$dir/streamed.snapshot" \
    "$CARAVEL" snapshot save --kubeconfig "$KUBECONFIG" "$dir/one.snapshot"
for file in streamed one; do
  has "$(lab exec server-1 -- "$CARAVEL" snapshot verify "$dir/$file.snapshot")" 'whole: '
done
ok "snapshots saved by a tool and by the command are whole"
rm -rf "$dir"
