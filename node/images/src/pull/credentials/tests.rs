//! Tests registry credentials: pull secrets, which must be read as the kubelet reads them, and
//! credential provider plugins.

use std::collections::BTreeMap;

use super::keyring::{Credential, Keyring, Owner, matches};
use super::provider::{Account, Providers};
use crate::formats::reference::Reference;

/// Formats credentials as `username:password`, separated by spaces.
fn logins(credentials: &[Credential]) -> String {
    let each = credentials.iter().map(|credential| {
        format!(
            "{}:{}",
            credential.login.username, credential.login.password
        )
    });
    Vec::from_iter(each).join(" ")
}

/// Returns whether the Docker configuration is valid, and its logins for `image`. `owner` says
/// whether the configuration is the node's own or comes from a Secret.
fn look_up(config: &str, owner: Owner, image: &str) -> (bool, String) {
    let mut keyring = Keyring::default();
    let is_valid = keyring.add_config_json(config.as_bytes(), &owner).is_ok();
    (
        is_valid,
        logins(&keyring.lookup(&Reference::parse(image).unwrap())),
    )
}

#[test]
fn entries_are_read_as_go_reads_them() {
    // `dTpw` is the base64 of `u:p`, and `dTpwOnE=` is the base64 of `u:p:q`. `entry` is the value
    // for the registry `a.io`. The last two cases append an entry for `b.io` to it.
    for (entry, is_valid, expected) in [
        (r#"{"auth": "dTpwOnE="}"#, true, "u:p:q"),
        // Line breaks and missing padding in the base64 are accepted.
        (r#"{"auth": "dTpw\r\nOnE=\n"}"#, true, "u:p:q"),
        (r#"{"auth": "dTpwOnE"}"#, true, "u:p:q"),
        (r#"{"username": "u", "auth": "dTpw"}"#, true, "u:p"),
        // If the two forms differ, both logins are returned.
        (
            r#"{"username": "v", "password": "w", "auth": "dTpw"}"#,
            true,
            "u:p v:w",
        ),
        (
            r#"{"username": null, "password": null, "email": null, "auth": "dTpw"}"#,
            true,
            "u:p",
        ),
        // Keys are matched without regard to case.
        (r#"{"Username": "u", "PASSWORD": "p"}"#, true, "u:p"),
        (r#"null, "b.io": {}"#, true, ""),
        // An invalid entry does not affect the other entries.
        (r#"{"auth": "dTpw"}, "b.io": {"auth": "?"}"#, false, "u:p"),
    ] {
        let config = format!(r#"{{"Auths": {{"a.io": {entry}}}, "credsStore": "none"}}"#);
        assert_eq!(
            look_up(&config, Owner::Node, "a.io/app"),
            (is_valid, expected.into()),
            "{entry}"
        );
    }
}

#[test]
fn host_globs_ports_and_paths_are_matched() {
    for (pattern, image, expected) in [
        (
            "*.dkr.ecr.*.amazonaws.com",
            "1.dkr.ecr.eu-west-1.amazonaws.com/app",
            true,
        ),
        ("*-docker.pkg.dev", "us-docker.pkg.dev/app", true),
        ("a*b*c.io", "abbc.io/app", true),
        // The text before and after a `*` must not overlap.
        ("ab*bc.io", "abc.io/app", false),
        // Each part of the pattern's host matches exactly one DNS label.
        ("*.io", "a.b.io/app", false),
        ("*.a.io", "a.io/app", false),
        ("a.io", "a.io:5000/app", false),
        ("a.*:5000/team", "a.io:5000/team/app", true),
        ("a.io/team", "a.io/other/app", false),
        ("[::1]:5000", "[::1]:5000/app", true),
    ] {
        assert_eq!(matches(pattern, image), expected, "{pattern} {image}");
    }
}

#[test]
fn logins_are_selected_by_host_and_path_most_specific_first() {
    let secret = || Owner::Secret("uid".into());
    // The username of each key's login is that key's index, so `1:p` is the login of the second
    // key.
    for (keys, owner, image, expected) in [
        (
            &["a.io", "a.io/team", "a.io/other", "*.io"][..],
            secret(),
            "a.io/team/app",
            "1:p 0:p 3:p",
        ),
        // The scheme and the API version in a key are ignored.
        (&["https://a.io/v2/"], Owner::Node, "a.io/app", "0:p"),
        // Docker Hub's legacy key applies to its images, but only if no other key matches.
        (
            &["https://index.docker.io/v1/"],
            Owner::Node,
            "nginx",
            "0:p",
        ),
        (
            &["https://index.docker.io/v1/", "docker.io"],
            Owner::Node,
            "nginx",
            "1:p",
        ),
        (&["https://index.docker.io/v1/"], secret(), "a.io/app", ""),
        (&["a.io/other"], Owner::Node, "a.io/app", ""),
        // If no key matches, a Secret's login applies to its whole host, whatever its path.
        (&["a.io/other"], secret(), "a.io/app", "0:p"),
    ] {
        let entries = keys
            .iter()
            .enumerate()
            .map(|(user, key)| format!(r#""{key}": {{"username": "{user}", "password": "p"}}"#));
        let config = format!(r#"{{"auths": {{{}}}}}"#, Vec::from_iter(entries).join(","));
        let (_, found) = look_up(&config, owner, image);
        assert_eq!(found, expected, "{keys:?} {image}");
    }
}

/// A provider, written in shell, that returns its run count as the username, and saves its last
/// request. `response` has further fields for its response, and `extra_config` for its
/// configuration.
fn shell_provider(response: &str, extra_config: &str) -> (tempfile::TempDir, Providers) {
    let directory = tempfile::tempdir().unwrap();
    let script = format!(
        r#"cd "$DIR"; cat > request; echo >> runs; cat <<END
{{"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse", {response},
 "auth": {{"*.io": {{"username": "$(wc -l < runs)", "password": "p"}}}}}}
END"#
    );
    let config = format!(
        "{{apiVersion: kubelet.config.k8s.io/v1, kind: CredentialProviderConfig, providers: [{{name: sh, matchImages: ['*.io'], defaultCacheDuration: 12h,
          apiVersion: credentialprovider.kubelet.k8s.io/v1, args: [-c, {script:?}], env: [{{name: DIR, value: {:?}}}], {extra_config}}}]}}",
        directory.path()
    );
    std::fs::write(directory.path().join("config.yaml"), config).unwrap();
    let providers = Providers::load(directory.path(), "/bin".as_ref()).unwrap();
    (directory, providers)
}

async fn provided_logins(providers: &Providers, image: &str, account: Option<&Account>) -> String {
    let image = Reference::parse(image).unwrap();
    match providers.matching(&image)[0]
        .credentials(&image, account)
        .await
    {
        Ok(credentials) => logins(&credentials),
        Err(_) => "error".into(),
    }
}

#[tokio::test]
async fn responses_are_cached_by_their_key_type_and_duration() {
    // `expected` has the login for each of four images. A repeated username means a cached
    // response.
    for (response, expected) in [
        (r#""cacheKeyType": "Image""#, "1:p 1:p 2:p 3:p"),
        (
            r#""cacheKeyType": "Registry", "cacheDuration": "6h0m0s""#,
            "1:p 1:p 1:p 2:p",
        ),
        (
            r#""cacheKeyType": "Global", "cacheDuration": null"#,
            "1:p 1:p 1:p 1:p",
        ),
        (
            r#""cacheKeyType": "Global", "cacheDuration": "0s""#,
            "1:p 2:p 3:p 4:p",
        ),
        (r#""cacheKeyType": "Other""#, "error error error error"),
    ] {
        let (_directory, providers) = shell_provider(response, "");
        let mut seen = Vec::new();
        for image in ["a.io/x:1", "a.io/x:2", "a.io/y", "b.io/x"] {
            seen.push(provided_logins(&providers, image, None).await);
        }
        assert_eq!(seen.join(" "), expected, "{response}");
        assert!(
            providers
                .matching(&Reference::parse("a.test/x").unwrap())
                .is_empty()
        );
    }
}

#[tokio::test]
async fn service_accounts_do_not_share_responses() {
    let token_config = "tokenAttributes: {serviceAccountTokenAudience: a, cacheType: ServiceAccount, requireServiceAccount: true,
        requiredServiceAccountAnnotationKeys: [role], optionalServiceAccountAnnotationKeys: [zone]}";
    let (directory, providers) = shell_provider(r#""cacheKeyType": "Global""#, token_config);
    let attributes = providers.matching(&Reference::parse("a.io/x").unwrap())[0]
        .token_attributes()
        .unwrap();
    // `annotations` selects those that the plugin gets. It returns `None` if a required one is
    // missing.
    assert_eq!(attributes.annotations(&BTreeMap::new()), None);
    let all = BTreeMap::from([("role".into(), "r".into()), ("other".into(), "o".into())]);
    let account = |uid: &str, token: &str| Account {
        uid: uid.into(),
        token: token.into(),
        annotations: attributes.annotations(&all).unwrap(),
    };
    for (account, expected) in [
        // The plugin requires a service account, so it is not run.
        (None, ""),
        (Some(account("ann", "t1")), "1:p"),
        // The response is cached for the account, and not for its token.
        (Some(account("ann", "t2")), "1:p"),
        // The plugin's password equals this token, which `cacheType: ServiceAccount` forbids.
        (Some(account("eve", "p")), "error"),
        // This is the plugin's third run, after those for `ann` and `eve`.
        (Some(account("bob", "t3")), "3:p"),
    ] {
        assert_eq!(
            provided_logins(&providers, "a.io/x:1", account.as_ref()).await,
            expected
        );
    }
    let request: serde_json::Value =
        serde_json::from_slice(&std::fs::read(directory.path().join("request")).unwrap()).unwrap();
    let expected = serde_json::json!({"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderRequest",
        "image": "a.io/x", "serviceAccountToken": "t3", "serviceAccountAnnotations": {"role": "r"}});
    assert_eq!(request, expected);
}

#[test]
fn a_bad_provider_configuration_names_every_problem() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config.yaml");
    for (provider, expected) in [
        (
            "{name: sh, match: [a], defaultCacheDuration: soon}",
            ["match: unknown key", "not a duration such as 12h at line 2"],
        ),
        (
            "{name: absent}",
            [
                "/bin/absent is not an executable file",
                "matchImages: at least one",
            ],
        ),
    ] {
        std::fs::write(
            &path,
            format!("kind: CredentialProviderConfig\nproviders: [{provider}]"),
        )
        .unwrap();
        let error = Providers::load(&path, "/bin".as_ref())
            .unwrap_err()
            .to_string();
        assert!(error.contains("config.yaml"), "{error}");
        for problem in expected {
            assert!(error.contains(problem), "{error}");
        }
    }
}
