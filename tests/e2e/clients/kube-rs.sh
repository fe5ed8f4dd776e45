#!/usr/bin/env bash
# kube-rs, unmodified, lists, watches and patches, and runs a controller for a derived kind. tests/run-all builds the client.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
cd "$(dirname "${BASH_SOURCE[0]}")/../../.." || exit
client=${KUBE_RS_CLIENT:-${CARGO_TARGET_DIR:-target}/debug/kube-rs-client}
[[ -x $client ]] || die "there is no $client: run cargo build --workspace --bin kube-rs-client"
remove() { kubectl delete crd greetings.kube-rs.example.com --ignore-not-found --timeout=60s > /dev/null; }
remove
said=$("$client" "$NS")
remove
has "$said" 'kube-rs lists'
ok 'kube-rs lists, watches, patches, applies and deletes'
has "$said" 'kube-rs reconciles'
ok 'a controller reconciles a kind made by #[derive(CustomResource)]'
