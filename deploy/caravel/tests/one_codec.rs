//! Checks that the binary has only one JSON decoder and one set of encoders for each Kubernetes
//! type, because duplicates make it larger. The rule is in `tests/tidy/src/codec.rs`. The test is
//! here because only this package's tests get the binary's path.

use std::process::Command;

#[test]
fn kubernetes_types_are_decoded_and_encoded_by_one_crate() {
    let listed = Command::new("nm")
        .args([
            "--demangle",
            "--just-symbols",
            env!("CARGO_BIN_EXE_caravel"),
        ])
        .output()
        .expect("nm, of binutils, lists the program's symbols");
    let symbols = String::from_utf8_lossy(&listed.stdout);
    let surplus = caravel_test_tidy::codec::surplus(symbols.lines());
    assert!(
        surplus.is_empty(),
        "use caravel_codec in place of serde_json, and caravel_client::Api in place of kube::Api:\n{}",
        surplus.join("\n")
    );
}
