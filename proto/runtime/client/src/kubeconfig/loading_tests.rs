//! Tests that kubeconfigs are read as kubectl reads them: lists of files, contexts, and the headers
//! that each kind of credential produces.

use super::{Files, Kubeconfig, KubeconfigError};
use crate::connect;
use std::path::Path;
use tower::ServiceExt as _;

/// Writes and loads a kubeconfig whose user has the YAML fields `user`. The file has a byte order
/// mark and CRLF line endings, which must be accepted.
fn load(directory: &Path, user: &str) -> Result<Kubeconfig, KubeconfigError> {
    let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
    std::fs::write(directory.join("ca.pem"), ca.cert.pem()).unwrap();
    let text = format!(
        "\u{feff}current-context: x\r\ncontexts: [{{name: x, context: {{cluster: c, user: u}}}}]\r\nusers: [{{name: u, user: {{{user}}}}}]\r\n\
         clusters: [{{name: c, cluster: {{server: 'https://a.test', tls-server-name: b.test, certificate-authority: ca.pem}}}}]"
    );
    std::fs::write(directory.join("config"), text).unwrap();
    Files::read(&directory.join("config"), None)?.authenticate()
}

/// Returns the value of a header in a request that is sent with this kubeconfig.
async fn header(kubeconfig: &Kubeconfig, name: &str) -> String {
    let session = connect::session(&kubeconfig.config(), &kubeconfig.server).unwrap();
    let echo = tower::service_fn(|request: http::Request<String>| {
        std::future::ready(std::io::Result::Ok(http::Response::new(request)))
    });
    let service = session.authenticate(&kubeconfig.server, echo).unwrap();
    let response = service.oneshot(http::Request::default()).await.unwrap();
    response.body().headers()[name].to_str().unwrap().to_owned()
}

#[test]
fn a_list_of_files_is_merged_as_kubectl_merges_it() {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in [
        ("ca.pem", "CA"),
        ("empty", ""),
        (
            "a",
            "current-context: ''\nusers: [{name: u, user: {token: first}}]\nclusters: null",
        ),
        (
            "b",
            "current-context: x\ncontexts: [{name: x, context: {cluster: c, user: u}}]\nusers: [{name: u, user: {token: second}}]\n\
             clusters: [{name: c, cluster: {server: 'https://c', certificate-authority: ca.pem}}]",
        ),
        (
            "c",
            "current-context: other\ncontexts: [{name: other, context: {cluster: c, namespace: shop}}]",
        ),
    ] {
        std::fs::write(dir.path().join(name), content).unwrap();
    }
    // The list is a value of `KUBECONFIG`, with a missing file and empty items.
    let list = ["gone", "empty", "a", "b", "c"]
        .map(|name| dir.path().join(name).display().to_string())
        .join("::");
    let read = |context| Files::read(list.as_ref(), context)?.without_plugins();
    let merged = read(None).unwrap();
    assert_eq!((&*merged.server, &*merged.ca), ("https://c", "CA"));
    assert!(merged.to_yaml().unwrap().contains("token: first"));
    assert_eq!(read(Some("other")).unwrap().namespace.unwrap(), "shop");
    let error = read(Some("typo")).unwrap_err().to_string();
    assert_eq!(error, r#"the kubeconfig has no context "typo""#);
}

#[tokio::test]
async fn each_kind_of_user_sends_its_token() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("token"), "from-file\r\n").unwrap();
    std::os::unix::fs::symlink("/bin/sh", dir.path().join("sh")).unwrap();
    let runs = dir.path().join("runs");
    // The plugin appends a line to `runs` each time that it runs, and prints a token.
    let exec = format!(
        r#"exec: {{command: ./sh, interactiveMode: Never, args: [-c, 'echo >> "$0"; echo "$1"', {}, '{{"status": {{"token": "from-plugin"}}}}']}}"#,
        runs.display()
    );
    for (user, token) in [
        ("token: inline, client-key: ''", "inline"),
        ("tokenFile: token", "from-file"),
        ("token: inline, tokenFile: token", "from-file"),
        ("token: inline, tokenFile: gone", "inline"),
        (&format!("token: inline, {exec}"), "inline"),
        (&format!("token: '', {exec}"), "from-plugin"),
    ] {
        let kubeconfig = load(dir.path(), &format!("as: jane, {user}")).unwrap();
        assert_eq!(
            header(&kubeconfig, "authorization").await,
            format!("Bearer {token}"),
            "{user}"
        );
        assert_eq!(header(&kubeconfig, "impersonate-user").await, "jane");
    }
    // The plugin has run only for the last user, and only once for both of its requests.
    assert_eq!(std::fs::read_to_string(runs).unwrap().lines().count(), 1);
}

#[test]
fn the_port_defaults_to_443_and_tls_server_name_applies_only_to_the_configured_server() {
    let dir = tempfile::tempdir().unwrap();
    let kubeconfig = load(dir.path(), "").unwrap();
    assert_eq!(kubeconfig.server, "https://a.test:443");
    let session = connect::session(&kubeconfig.config(), &kubeconfig.server).unwrap();
    for (server, name) in [("https://a.test:443", "b.test"), ("https://[::1]:1", "::1")] {
        assert_eq!(session.server_name(server).unwrap().to_str(), name);
    }
}

#[test]
fn broken_credentials_are_explained_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    for (user, expected) in [
        ("tokenFile: gone", "gone, which cannot be read"),
        (r#"token: "secret\nsecret""#, "control character"),
        ("exec: {command: ./gone, installHint: Get it.}", "Get it."),
        ("exec: {command: 'false', args: [secret]}", "exit status: 1"),
        ("exec: {command: echo, args: [secret]}", "ExecCredential"),
        (
            "exec: {command: echo, args: ['status: {}']}",
            "neither a token nor",
        ),
        (
            "exec: {command: echo, args: ['status: {clientCertificateData: secret}']}",
            "without a key",
        ),
    ] {
        let error = load(dir.path(), user).unwrap_err().to_string();
        assert!(
            error.contains(expected) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn only_a_context_whose_cluster_has_a_proxy_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config");
    let text = "contexts: [{name: far, context: {cluster: far}}, {name: near, context: {cluster: near}}]\n\
         clusters: [{name: far, cluster: {server: 'https://a.test', proxy-url: 'socks5://b.test'}}, \
         {name: near, cluster: {server: 'https://a.test', proxy-url: ''}}]";
    std::fs::write(&path, text).unwrap();
    let far = Files::read(&path, Some("far")).unwrap();
    assert!(matches!(far.authenticate(), Err(KubeconfigError::Proxy)));
    assert!(matches!(far.without_plugins(), Err(KubeconfigError::Proxy)));
    let near = Files::read(&path, Some("near")).unwrap();
    assert_eq!(near.without_plugins().unwrap().server, "https://a.test");
}

#[test]
fn a_certificate_plugin_runs_once() {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let cert = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    let status = serde_json::json!({"clientCertificateData": cert.pem(), "clientKeyData": key.serialize_pem()});
    let file = dir.path().join("credential");
    std::fs::write(&file, serde_json::json!({"status": status}).to_string()).unwrap();
    // The plugin deletes the file, so a second run would fail.
    let user = format!(
        r#"exec: {{command: sh, args: [-c, 'cat "$0" && rm "$0"', {}]}}"#,
        file.display()
    );
    let kubeconfig = load(dir.path(), &user).unwrap();
    let session = connect::session(&kubeconfig.config(), &kubeconfig.server).unwrap();
    assert!(session.tls.client_auth_cert_resolver.has_certs());
}

#[test]
fn a_missing_client_certificate_or_key_is_reported() {
    for (user, expected) in [
        ("token: t", None),
        ("{client-certificate: a, client-key-data: b}", None),
        ("client-certificate: a", Some("client-key")),
        (
            "{client-certificate-data: a, client-key-data: ''}",
            Some("client-key"),
        ),
        ("client-key: a", Some("client-certificate")),
    ] {
        let parsed = caravel_yaml::from_str(user).unwrap();
        assert_eq!(
            super::context::missing_certificate_or_key(&parsed),
            expected,
            "{user}"
        );
    }
}
