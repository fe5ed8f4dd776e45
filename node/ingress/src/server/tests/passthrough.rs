//! Tests that TLS passthrough depends only on the server name in the ClientHello, and not on its
//! TLS version or algorithms.

use tokio::io::AsyncWriteExt as _;

use super::peers::{server, state};
use super::*;

/// A TLS 1.0 ClientHello, which has no signature algorithms, split into records of `size` bytes.
/// Its server name is the single letter `host`.
fn old_hello(host: u8, size: usize) -> Vec<u8> {
    // The rest of the ClientHello after the random bytes: no session ID, one cipher suite, no
    // compression, and the server name extension without its one letter.
    let end = b"\0\0\x02\0\x2f\x01\0\0\x0a\0\0\0\x06\0\x04\0\0\x01";
    let message = [&b"\x01\0\0\x35\x03\x01"[..], &[0; 32], end, &[host]].concat();
    // 22 is the content type of a handshake record.
    let record = |part: &[u8]| [&[22, 3, 1, 0, part.len() as u8][..], part].concat();
    message.chunks(size).flat_map(record).collect()
}

#[tokio::test]
async fn an_old_tls_version_is_passed_through_but_not_terminated() {
    let ((pod, pod_address), (listener, proxy)) = (listen().await, listen().await);
    let annotations = json!({"nginx.ingress.kubernetes.io/ssl-passthrough": "true"});
    // The proxy has one Ingress, for the host `a`. Its backend pod does not use h2c.
    let server = server(state(&annotations, pod_address, false));
    spawn::connection(async move {
        server
            .accept(&listener, HTTPS, std::future::pending())
            .await
    });
    // `connect(2, ..)` connects from 127.0.0.2.
    for hello in [old_hello(b'a', 100), old_hello(b'A', 20)] {
        let mut client = connect(2, proxy).await;
        client.write_all(&hello).await.unwrap();
        let mut passed = vec![0; hello.len()];
        tokio::select! {
            accepted = pod.accept() => accepted.unwrap().0.read_exact(&mut passed).await.unwrap(),
            answer = client.read_u8() => panic!("the proxy has answered: {answer:?}"),
        };
        assert_eq!(passed, hello);
    }
    // No Ingress passes the host `b` through, so the proxy handles the handshake itself, and
    // refuses TLS 1.0.
    let mut client = connect(2, proxy).await;
    client.write_all(&old_hello(b'b', 100)).await.unwrap();
    assert_eq!(
        client.read_u8().await.unwrap(),
        21,
        "the content type of a TLS alert"
    );
}
