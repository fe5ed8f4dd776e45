//! Tests certificate verification in handshakes with `openssl s_server`. The certificates are
//! created with the `openssl` commands that common tutorials use.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use super::*;

const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const P521: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-521";
const SAN: &str = "-addext subjectAltName=DNS:host.test";
const NOT_A_CA: &str = "-addext basicConstraints=CA:FALSE";

/// Creates a chain of certificates, and connects to a server that presents the last one.
///
/// Each entry of `chain` has the options of `openssl req -x509` for one certificate. Each
/// certificate is signed by the previous one. Without `basicConstraints`, openssl marks a
/// certificate as a CA. So `["", SAN]` is a root CA, and a server certificate for `host.test`.
///
/// The client trusts the first certificate. If `impostor` is set, the client instead trusts an
/// unrelated certificate with the same subject, which is created with those options.
fn handshake(chain: &[&str], server_options: &str, impostor: Option<&str>) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    let read = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
    for (index, options) in chain.iter().enumerate() {
        let issuer = index
            .checked_sub(1)
            .map(|parent| format!("-CA {parent}.crt -CAkey {parent}.key"));
        issue(
            dir.path(),
            &index.to_string(),
            &format!("-subj /CN={index} {options} {}", issuer.unwrap_or_default()),
        );
    }
    let last = chain.len() - 1;
    // The server also sends all earlier certificates. A lone certificate is its own chain.
    let chain_length = last.max(1);
    let intermediates: Vec<u8> = (0..chain_length)
        .flat_map(|index| read(&format!("{index}.crt")))
        .collect();
    std::fs::write(dir.path().join("chain"), intermediates).unwrap();
    if let Some(options) = impostor {
        issue(dir.path(), "other", &format!("-subj /CN=0 {options}"));
    }
    let roots = Roots::Only(read(if impostor.is_some() {
        "other.crt"
    } else {
        "0.crt"
    }));
    let config = Tls {
        roots,
        ..Tls::default()
    }
    .config()
    .unwrap();

    let arguments = format!(
        "s_server -accept 127.0.0.1:0 -naccept 1 -cert {last}.crt -key {last}.key -cert_chain chain {server_options}"
    );
    let mut server = openssl(dir.path(), &arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // The server prints the address that it listens on.
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned()));
    let mut client =
        rustls::ClientConnection::new(config.into(), "host.test".try_into().unwrap()).unwrap();
    let result = client.complete_io(&mut TcpStream::connect(address.unwrap()).unwrap());
    server.kill().unwrap();
    server.wait().unwrap();
    result.map(drop).map_err(|error| error.to_string())
}

fn openssl(dir: &Path, arguments: &str) -> Command {
    let mut command = Command::new("openssl");
    command
        .current_dir(dir)
        .args(arguments.split_whitespace())
        .stderr(Stdio::null());
    command
}

fn issue(dir: &Path, name: &str, options: &str) {
    let key = if options.contains("-newkey") {
        ""
    } else {
        P256
    };
    let arguments =
        format!("req -x509 -nodes -days 2 -out {name}.crt -keyout {name}.key {key} {options}");
    assert!(
        openssl(dir, &arguments).status().unwrap().success(),
        "{arguments}"
    );
}

#[test]
fn chains_that_are_valid_in_golang_are_accepted() {
    let leaf = &format!("{SAN} {NOT_A_CA}");
    for (chain, server_options) in [
        // Each row has the chain, root first, and the options of `openssl s_server`.
        // A self-signed server, a root with a leaf, and a chain whose leaf is marked as a CA.
        (&[SAN][..], ""),
        (&["", leaf], ""),
        (&["", "", SAN], "-tls1_2"),
        // Less common keys and hashes.
        (&["-newkey ed25519", SAN], ""),
        (&[P521, leaf], ""),
        (&[P521, &format!("{SAN} -sha384")], ""),
        (&["", &format!("{leaf} -sha512")], ""),
        (&[&format!("{SAN} {P521}")], ""),
        (&[&format!("{SAN} {P521}")], "-tls1_2"),
        // A wildcard directly below a top-level domain, in upper case.
        (&["", "-addext subjectAltName=DNS:*.TEST"], ""),
        (
            &[
                "",
                &format!("{leaf} -addext extendedKeyUsage=anyExtendedKeyUsage"),
            ],
            "",
        ),
        // A critical certificatePolicies extension.
        (
            &[
                "",
                &format!("{leaf} -addext 2.5.29.32=critical,DER:3006300406022a03"),
            ],
            "-tls1_2",
        ),
        // The root's name constraint permits `host.test`.
        (&["-addext nameConstraints=permitted;DNS:test", leaf], ""),
    ] {
        assert_eq!(
            handshake(chain, server_options, None),
            Ok(()),
            "{chain:?} {server_options}"
        );
    }
}

#[test]
fn chains_that_are_invalid_in_golang_are_refused() {
    for (chain, impostor, expected) in [
        // The client trusts a certificate with the same subject, but another key.
        (&[SAN][..], Some(SAN), "UnknownIssuer"),
        (&["", SAN], Some(""), "UnknownIssuer"),
        // The name is wrong, the wildcards do not match, or the name is only in the subject.
        (
            &["-addext subjectAltName=DNS:other.test"],
            None,
            "NotValidForName",
        ),
        (
            &["-addext subjectAltName=DNS:*.host.test,DNS:*,DNS:h*.test"],
            None,
            "NotValidForName",
        ),
        (&["-subj /CN=host.test"], None, "NotValidForName"),
        // An issuer is not a CA.
        (&["", NOT_A_CA, SAN], None, "UnknownIssuer"),
        (&[NOT_A_CA, SAN], None, "UnknownIssuer"),
        (
            &[NOT_A_CA, &format!("{SAN} {NOT_A_CA}")],
            None,
            "UnknownIssuer",
        ),
        // An issuer's key usage, path length, name constraint or purpose forbids the leaf.
        (
            &["", "-addext keyUsage=digitalSignature", SAN],
            None,
            "UnknownIssuer",
        ),
        (
            &["-addext basicConstraints=CA:TRUE,pathlen:0", "", SAN],
            None,
            "UnknownIssuer",
        ),
        (
            &["-addext nameConstraints=permitted;DNS:corp", SAN],
            None,
            "UnknownIssuer",
        ),
        (
            &["", "-addext extendedKeyUsage=clientAuth", SAN],
            None,
            "UnknownIssuer",
        ),
        // The leaf is only for clients, or has an unknown critical extension.
        (
            &[&format!("{SAN} -addext extendedKeyUsage=clientAuth")],
            None,
            "InvalidPurpose",
        ),
        (
            &[&format!("{SAN} -addext 1.2.3.4=critical,DER:0500")],
            None,
            "UnhandledCriticalExtension",
        ),
    ] {
        let error = handshake(chain, "", impostor).expect_err(&format!("{chain:?}"));
        assert!(error.contains(expected), "{chain:?}: {error}");
    }
}

#[test]
fn a_trusted_leaf_expires_and_bundles_are_read_leniently() {
    let dir = tempfile::tempdir().unwrap();
    issue(dir.path(), "own", &format!("-subj /CN=own {SAN}"));
    let pem = std::fs::read_to_string(dir.path().join("own.crt")).unwrap();
    // A bundle with a byte order mark, no newline between certificates, CRLF, and a comment.
    let joined = format!("\u{feff}{}{}\n# end", pem.trim(), pem.replace('\n', "\r\n"));
    let found = certificates(joined.as_bytes());
    assert_eq!(found.len(), 2);
    let tls = Tls {
        roots: Roots::Only(joined.into()),
        ..Tls::default()
    };
    let is_valid_in = |days: u64| {
        let now = rustls::pki_types::UnixTime::now().as_secs();
        let then = rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(
            now + days * 86400,
        ));
        tls.verifier()
            .unwrap()
            .verify_server_cert(&found[0], &[], &"host.test".try_into().unwrap(), &[], then)
            .is_ok()
    };
    // `issue` makes certificates that are valid for two days.
    assert!(is_valid_in(1) && !is_valid_in(3));
}
