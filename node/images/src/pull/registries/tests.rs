//! Tests the forms of `registries.yaml` that k3s's manual shows, and the endpoints that they
//! produce.

use super::*;

/// Describes the endpoints from which the image `team/app` of `registry` is pulled, separated by
/// commas. An endpoint is written as these words:
/// - its URL, which includes the repository only if a rule has rewritten it
/// - `ns` if it is a mirror, whose requests name the original registry in the query parameter `ns`
/// - `insecure` if TLS is not verified
/// - its TLS files, and its `user:password`
fn describe_endpoints(file: &str, registry: &str, disable_default: bool) -> String {
    let endpoints = Registries::parse(file)
        .unwrap()
        .endpoints(registry, disable_default);
    let lines = endpoints.iter().map(|endpoint| {
        let mut words = vec![format!(
            "{}/{}",
            endpoint.url(),
            endpoint.repository("team/app")
        )];
        words.extend(endpoint.is_mirror.then(|| "ns".to_owned()));
        words.extend(endpoint.tls.skip_verify.then(|| "insecure".to_owned()));
        words.extend(
            endpoint
                .tls
                .ca
                .iter()
                .chain(&endpoint.tls.cert_and_key)
                .map(|path| path.display().to_string()),
        );
        words.extend(
            endpoint
                .login
                .iter()
                .map(|login| format!("{}:{}", login.username, login.password)),
        );
        words.join(" ")
    });
    Vec::from_iter(lines).join(", ").replace("/team/app", "")
}

#[test]
fn endpoints_in_order() {
    let wildcards = "mirrors:\n  '*':\n    endpoint: [https://m:5000]\nconfigs:\n  docker.io:\n  '*':\n    tls:\n      insecure_skip_verify: true";
    // Each row has the file, the image's registry, and the endpoints. `dTpw` is `u:p` in base64.
    #[rustfmt::skip]
    let table = [
        ("", "quay.io", "https://quay.io/v2"),
        ("", "docker.io", "https://registry-1.docker.io/v2"),
        // A loopback registry without TLS settings is tried with both schemes.
        ("", "localhost:5000", "http://localhost:5000/v2 insecure, https://localhost:5000/v2 insecure"),
        // Without a port, HTTPS is tried first.
        ("", "[::1]", "https://[::1]/v2 insecure, http://[::1]/v2 insecure"),
        ("configs: {'localhost:5000': {tls: {ca_file: ca}}}", "localhost:5000", "https://localhost:5000/v2 ca"),
        ("mirrors: {a.io: {endpoint: [http://m/v2, 'n:5000', '127.0.0.1:5000']}}", "a.io", "http://m/v2 ns, https://n:5000/v2 ns, http://127.0.0.1:5000/v2 ns, https://127.0.0.1:5000/v2 ns, https://a.io/v2"),
        // A registry that is listed as its own mirror is not added again.
        ("mirrors: {a.io: {endpoint: [http://a.io]}}", "a.io", "http://a.io/v2"),
        ("mirrors: {a.io: {endpoint: [https://m/v2/proxy/]}}", "a.io", "https://m/v2/proxy ns, https://a.io/v2"),
        // A path without `/v2` is tried with and without it.
        ("mirrors: {a.io: {endpoint: [https://m/proxy]}}", "a.io", "https://m/proxy/v2 ns, https://m/proxy ns, https://a.io/v2"),
        // A registry that mirrors itself with a rewrite is also tried without that rewrite.
        ("mirrors: {a.io: {endpoint: ['https://a.io:443'], rewrite: {'^team/(.*)': new/$1}}}", "a.io", "https://a.io:443/v2/new/app, https://a.io/v2"),
        ("mirrors: {a.io: null}", "a.io", "https://a.io/v2"),
        (wildcards, "a.io", "https://m:5000/v2 ns insecure, https://a.io/v2 insecure"),
        // The empty entry for `docker.io` exempts it from the settings for `*`.
        (wildcards, "docker.io", "https://m:5000/v2 ns insecure, https://registry-1.docker.io/v2"),
        ("configs: {a.io: {auth: {username: u, password: 012345}}}", "a.io", "https://a.io/v2 u:012345"),
        ("configs: {a.io: {auth: {auth: dTpw}}}", "a.io", "https://a.io/v2 u:p"),
        ("configs: {a.io: {auth: {identity_token: t}}}", "a.io", "https://a.io/v2 :t"),
        ("configs: {a.io: {auth: {password: t}}}", "a.io", "https://a.io/v2 :t"),
        ("auths: {a.io: {username: u, password: p}}", "a.io", "https://a.io/v2 u:p"),
        ("configs: {a.io: {tls: {ca_file: ca, cert_file: cert, key_file: key}}}", "a.io", "https://a.io/v2 ca cert key"),
        ("configs:\n a.io:\n  tls:\n   cert_file: # none\n   ca_file: ''", "a.io", "https://a.io/v2"),
        // Docker Hub's host names are interchangeable.
        ("configs: {docker.io: {auth: {auth: dTpw}}}", "docker.io", "https://registry-1.docker.io/v2 u:p"),
        ("mirrors: {docker.io: {endpoint: [https://index.docker.io/v2]}}\nconfigs: {'https://index.docker.io/v2': {auth: {auth: dTpw}}}", "docker.io", "https://index.docker.io/v2 u:p"),
        // A mirror does not get the registry's credentials.
        ("mirrors: {a.io: {endpoint: [m]}}\nconfigs: {a.io: {auth: {auth: dTpw}}}", "a.io", "https://m/v2 ns, https://a.io/v2 u:p"),
    ];
    let disable_default = false;
    for (file, registry, expected) in table {
        assert_eq!(
            describe_endpoints(file, registry, disable_default),
            expected,
            "{file}"
        );
    }
}

#[test]
fn the_default_endpoint_is_disabled_only_for_a_registry_with_mirrors() {
    let file = "mirrors: {a.io: {endpoint: [m]}}";
    let disable_default = true;
    assert_eq!(
        describe_endpoints(file, "a.io", disable_default),
        "https://m/v2 ns"
    );
    assert_eq!(
        describe_endpoints(file, "b.io", disable_default),
        "https://b.io/v2"
    );
}

#[test]
fn all_problems_are_reported_with_their_lines() {
    let file = "\
mirror: {}
mirrors:
  a.io:
    endpoint: [https://m, ftp://m]
    rewrite: {'(': b}
  b.io:
    endpoint: https://m
configs:
  a.io:
    auth: {user: u, auth: secret}
    tls: {insecure_skip_verify: perhaps}
";
    let problems = Registries::parse(file).unwrap_err();
    // The start of each problem's message, and its line.
    let expected = [
        ("mirror: unknown key", 1),
        ("mirrors.a.io.endpoint[1]: the scheme", 4),
        ("mirrors.a.io.rewrite.(: is not a regular expression", 5),
        ("mirrors.b.io.endpoint: invalid type", 7),
        ("configs.a.io.auth.user: unknown key", 10),
        ("configs.a.io.auth.auth: is not base64", 10),
        ("configs.a.io.tls.insecure_skip_verify: invalid type", 11),
    ];
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    for (problem, (start, line)) in problems.iter().zip(expected) {
        assert!(
            problem.starts_with(start) && problem.contains(&format!("at line {line} ")),
            "{problem}"
        );
        assert!(!problem.contains("secret"), "{problem}");
    }
}

#[test]
fn an_invalid_file_yields_the_last_valid_one() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().join("registries.yaml");
    std::fs::create_dir(data.path().join("image-store")).unwrap();
    let first_host = || {
        let found = Registries::load_or_last_valid(&path, data.path()).ok()?;
        Some(found.endpoints("a.io", false).remove(0).host)
    };
    let break_file = || {
        std::fs::write(&path, "mirrors: {a.io: {endpont: []}}").unwrap();
        assert!(Registries::load_and_keep(&path, data.path()).is_err());
    };
    break_file();
    assert_eq!(first_host(), None);
    std::fs::write(&path, "mirrors: {a.io: {endpoint: ['https://m.io']}}").unwrap();
    Registries::load_and_keep(&path, data.path()).unwrap();
    break_file();
    assert_eq!(first_host().unwrap(), "m.io");
    // The settings of a deleted file do not come back.
    std::fs::remove_file(&path).unwrap();
    Registries::load_and_keep(&path, data.path()).unwrap();
    break_file();
    assert_eq!(first_host().unwrap(), "a.io");
}
