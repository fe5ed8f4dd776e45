//! Tests of pulls from honest and misbehaving registries.
//!
//! `Registry::start(content, edit_reply)` starts a fake registry. The closure gets each request
//! with the correct reply, and returns the reply to send. `registry.store()` opens an image store
//! that pulls `a.test` from this registry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::testing::{Content, Registry, Reply, Request, open};
use super::*;
use crate::formats::platform::architecture;
use crate::{Keyring, Owner};

const APP: &str = "a.test/team/app:1";
/// The `Authorization` header for the username `u` and the password `p`.
const LOGIN: &str = "Basic dTpw";

/// Returns a registry's content with one image, and the digest of its manifest.
fn content() -> (Content, String) {
    let mut content = Content::default();
    let manifest = content.image(architecture(), "hello");
    (content, manifest["digest"].as_str().unwrap().to_owned())
}

/// Reads the only file of the image.
fn text(image: &Image) -> String {
    std::fs::read_to_string(image.layers[0].join("file")).unwrap()
}

/// Whether the reply is a layer. A layer's tar starts with the name of its only file, `file`.
fn is_layer(reply: &Reply) -> bool {
    reply.body.starts_with(b"file")
}

/// Applies the request's `Range` header to the reply.
fn ranged(request: &Request, mut reply: Reply) -> Reply {
    if let Some(range) = request.header("range") {
        let start: usize = range["bytes=".len()..]
            .trim_end_matches('-')
            .parse()
            .unwrap();
        reply.status = 206;
        reply.headers += &format!(
            "content-range: bytes {start}-{}/*\r\n",
            reply.body.len() - 1
        );
        reply.body.drain(..start);
    }
    reply
}

/// Returns the credentials of an image pull Secret with this UID, for the username `u`.
fn secret(uid: &str, password: &str) -> Vec<Credential> {
    let mut keyring = Keyring::default();
    let config = json!({"a.test": {"username": "u", "password": password}});
    keyring
        .add_dockercfg(config.to_string().as_bytes(), &Owner::Secret(uid.into()))
        .unwrap();
    keyring.lookup(&Reference::parse(APP).unwrap())
}

#[tokio::test]
async fn concurrent_pulls_share_one_download_and_later_pulls_send_only_head() {
    let (content, digest) = content();
    let registry = Registry::start(content, |_, reply| reply).await;
    let (directory, store) = registry.store();
    let pulled = futures::future::try_join_all((0..8).map(|_| store.pull(APP, &[])))
        .await
        .unwrap();
    let by_digest = format!("a.test/team/app@{digest}");
    assert!(pulled.iter().all(|image| *image == pulled[0]));
    assert_eq!(pulled[0].references, [APP, &by_digest]);
    assert_eq!(text(&pulled[0]), "hello");
    assert_eq!(store.get(&by_digest).unwrap().as_ref(), Some(&pulled[0]));
    for reference in [APP, &by_digest] {
        assert_eq!(store.pull(reference, &[]).await.unwrap(), pulled[0]);
    }
    // Each of the three pulls sends one HEAD. Only the first sends GETs, for the manifest, the
    // configuration and the layer. All six requests name the mirrored registry in `ns`.
    assert_eq!(
        ["HEAD /", "GET /", "?ns=a.test "].map(|text| registry.count_requests_with(text)),
        [3, 3, 6]
    );
    // No partial download is left.
    assert_eq!(
        std::fs::read_dir(directory.path().join("ingest"))
            .unwrap()
            .count(),
        0
    );
}

#[tokio::test]
async fn pulls_succeed_despite_the_quirks_of_registries() {
    type EditReply = fn(&Request, Reply) -> Reply;
    let table: [(&str, EditReply); 6] = [
        ("HEAD is unauthorized", |request, reply| {
            if request.has("HEAD /") {
                Reply::new(401, "", "")
            } else {
                reply
            }
        }),
        ("HEAD is broken", |request, reply| {
            if request.has("HEAD /") {
                Reply::new(500, "", "")
            } else {
                reply
            }
        }),
        ("no HEAD", |request, reply| {
            if request.has("HEAD /") {
                Reply::new(405, "", "")
            } else {
                reply
            }
        }),
        ("no digest header", |_, reply| Reply {
            headers: String::new(),
            ..reply
        }),
        (
            "every connection breaks after 300 bytes",
            |request, reply| Reply {
                close_after_bytes: is_layer(&reply).then_some(300),
                ..ranged(request, reply)
            },
        ),
        (
            "the connection breaks and Range is ignored",
            |request, reply| Reply {
                close_after_bytes: (is_layer(&reply) && !request.has("range:")).then_some(300),
                ..reply
            },
        ),
    ];
    for (case, edit_reply) in table {
        let registry = Registry::start(content().0, edit_reply).await;
        let (_directory, store) = registry.store();
        // On loopback, plain HTTP needs no configuration.
        let pulled = store.pull(&format!("{}/app:1", registry.host), &[]).await;
        assert_eq!(text(&pulled.expect(case)), "hello");
        // The registry is not used as a mirror, so no request has the parameter `ns`.
        assert_eq!(registry.count_requests_with("ns="), 0);
    }
}

#[tokio::test]
async fn the_next_pull_resumes_a_download_and_repairs_a_damaged_one() {
    for is_damaged in [false, true] {
        let is_up = Arc::new(AtomicBool::new(false));
        let switch = is_up.clone();
        let registry = Registry::start(content().0, move |request, mut reply| {
            if is_up.load(Ordering::SeqCst) || !is_layer(&reply) {
                return ranged(request, reply);
            }
            if request.has("range:") {
                return Reply::new(403, "", "");
            }
            if is_damaged {
                reply.body[0] ^= 1;
            }
            Reply {
                close_after_bytes: Some(700),
                ..reply
            }
        })
        .await;
        let (_directory, store) = registry.store();
        store.pull(APP, &[]).await.unwrap_err();
        switch.store(true, Ordering::SeqCst);
        registry.requests.lock().unwrap().clear();
        assert_eq!(text(&store.pull(APP, &[]).await.unwrap()), "hello");
        // The download resumes at byte 700. A damaged one needs a second GET.
        assert_eq!(
            [
                registry.count_requests_with("range: bytes=700-"),
                registry.count_requests_with("GET /")
            ],
            [1, 1 + usize::from(is_damaged)]
        );
    }
}

#[tokio::test]
async fn the_manifest_for_this_platform_is_selected_from_any_form_of_index() {
    let own = || json!({"os": "linux", "architecture": architecture(), "variant": null});
    let other = || json!({"os": "linux", "architecture": "mips"});
    let mut base = Content::default();
    let wrong = base.image("mips", "wrong");
    let right = base.image(architecture(), "right");
    let mislabelled = base.image("unknown", "right");
    let nested = base.index(&[(&wrong, other()), (&right, own())]);
    // Columns: the index's manifests, each with its platform, and the text of the pulled image or a
    // part of the error.
    for (entries, expected) in [
        (vec![(&wrong, Value::Null), (&mislabelled, own())], "right"),
        (vec![(&nested, Value::Null)], "right"),
        (vec![(&wrong, Value::Null), (&right, json!({}))], "right"),
        (vec![(&mislabelled, Value::Null)], "right"),
        (vec![(&wrong, other())], "no match for platform"),
    ] {
        let mut content = base.clone();
        content.index(&entries);
        let (_directory, store) = Registry::start(content, |_, reply| reply).await.store();
        let outcome = store
            .pull(APP, &[])
            .await
            .map_or_else(|error| error.message, |image| text(&image));
        assert!(outcome.contains(expected), "{entries:?}: {outcome}");
    }
}

/// Starts a registry that requires a bearer token. Its token service issues the token only to a
/// request that contains the text `token_request`.
async fn with_tokens(token_request: &'static str) -> Registry {
    Registry::start(content().0, move |request, reply| {
        let challenge = format!(
            "www-authenticate: Bearer realm=\"http://{}/token\",service=\"s\"\r\n",
            request.header("host").unwrap()
        );
        match request.target() {
            target if target.starts_with("/token") && request.has(token_request) => {
                Reply::new(200, "", r#"{"token": "", "access_token": "t"}"#)
            }
            _ if request.has("Bearer t") => reply,
            _ => Reply::new(401, &challenge, ""),
        }
    })
    .await
}

#[tokio::test]
async fn tokens_are_fetched_by_get_or_by_oauth2_post() {
    for (auth, token_request) in [
        (
            "",
            "GET /token?service=s&scope=repository%3Anew%2Fapp%3Apull ",
        ),
        ("username: u, password: p", LOGIN),
        (
            "username: u, password: p",
            "grant_type=password&username=u&password=p",
        ),
        (
            "identity_token: r",
            "grant_type=refresh_token&refresh_token=r",
        ),
    ] {
        let registry = with_tokens(token_request).await;
        let directory = tempfile::tempdir().unwrap();
        let mirror = format!(
            "endpoint: ['http://{}/v2/proxy'], rewrite: {{'^team/(.*)': new/$1}}",
            registry.host
        );
        let store = open(
            directory.path(),
            &format!("mirrors: {{a.test: {{{mirror}}}}}\nconfigs: {{'*': {{auth: {{{auth}}}}}}}"),
        );
        store.pull(APP, &[]).await.expect(token_request);
        // One token serves the three GETs, for the manifest, the configuration and the layer.
        assert_eq!(
            [
                registry.count_requests_with(token_request),
                registry.count_requests_with("GET /v2/proxy/new/app/")
            ],
            [1, 3]
        );
    }
}

#[tokio::test]
async fn a_redirect_to_another_registry_is_followed_without_the_login() {
    let real = with_tokens("GET /token").await;
    let host = real.host.clone();
    let redirect = move |request: &Request, _| {
        Reply::new(
            307,
            &format!("location: http://{host}{}\r\n", request.target()),
            "",
        )
    };
    let (_directory, store) = Registry::start(Content::default(), redirect).await.store();
    store.pull(APP, &secret("ann", "p")).await.unwrap();
    assert_eq!(real.count_requests_with("Basic "), 0);
    assert!(
        store.get_for(APP, &[]).unwrap().is_some(),
        "an image that needed no login is usable by every pod"
    );
}

#[tokio::test]
async fn a_private_image_needs_a_login_that_could_pull_it() {
    let (content, digest) = content();
    let require_login = |request: &Request, reply| {
        if request.has(LOGIN) {
            reply
        } else {
            Reply::new(401, "www-authenticate: Basic realm=r\r\n", "")
        }
    };
    let (_directory, store) = Registry::start(content, require_login).await.store();
    let image = store
        .pull(APP, &[secret("bob", "old"), secret("ann", "p")].concat())
        .await
        .unwrap();
    for reference in [
        APP,
        &format!("a.test/team/app@{digest}"),
        &image.id,
        &digest,
    ] {
        // `get_for` finds the image if the credentials come from the Secret that pulled it, or have
        // the same password.
        for (credentials, expected) in [
            (vec![], false),
            (secret("bob", "old"), false),
            (secret("ann", "rotated"), true),
            (secret("copy", "p"), true),
        ] {
            assert_eq!(
                store.get_for(reference, &credentials).unwrap().is_some(),
                expected,
                "{reference} {credentials:?}"
            );
        }
    }
    assert!(
        store
            .pull(APP, &[])
            .await
            .unwrap_err()
            .message
            .contains("401")
    );

    // A malicious registry knows only the image's digest, which every Node's status shows.
    // Announcing that digest must not give access to the private image in the store.
    let header = format!("docker-content-digest: {digest}\r\n");
    let pretender = Registry::start(Content::default(), move |_, _| {
        Reply::new(200, &header, "{}")
    })
    .await;
    for suffix in [":1", &format!("@{digest}")] {
        let name = format!("{}/team/app{suffix}", pretender.host);
        store.set_registries(
            crate::Registries::parse(&format!(
                "mirrors: {{'*': {{endpoint: ['http://{}']}}}}",
                pretender.host
            ))
            .unwrap(),
        );
        store.pull(&name, &[]).await.unwrap_err();
    }
}

#[tokio::test]
async fn corrupt_or_missing_content_fails_the_pull() {
    let (content, digest) = content();
    // The registry corrupts each response that starts with `corrupted_prefix`: in the first three
    // rows, that is the layer, the configuration and the manifest.
    for (corrupted_prefix, reference, expected_error) in [
        ("file", APP, "digest"),
        ("{\"architecture", APP, "digest"),
        ("{\"config", &format!("a.test/app@{digest}"), "digest"),
        ("nothing", "a.test/app:2", "manifest unknown"),
        (
            "nothing",
            &format!("a.test/app@sha256:{}", "0".repeat(64)),
            "manifest unknown",
        ),
    ] {
        let registry = Registry::start(content.clone(), move |_, mut reply| {
            if reply.body.starts_with(corrupted_prefix.as_bytes()) {
                *reply.body.last_mut().unwrap() ^= 1;
            }
            reply
        })
        .await;
        let (directory, store) = registry.store();
        let error = store.pull(reference, &[]).await.unwrap_err();
        assert_eq!(error.reason, Reason::ErrImagePull);
        assert!(
            error.message.contains(expected_error),
            "{corrupted_prefix} {reference}: {error}"
        );
        assert!(store.list().unwrap().is_empty());
        assert_eq!(
            std::fs::read_dir(directory.path().join("layers"))
                .unwrap()
                .count(),
            0
        );
    }
}

#[tokio::test]
async fn an_unresponsive_registry_does_not_block_other_pulls() {
    let (_directory, store) = Registry::start(content().0, |_, reply| reply).await.store();
    // Accepts connections and never responds.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/app:1", silent.local_addr().unwrap());
    tokio::select! {
        biased;
        _ = store.pull(&name, &[]) => panic!("the silent registry never responds"),
        pulled = store.pull(APP, &[]) => drop(pulled.unwrap()),
    }
}

/// Responds with 401 unless the request has `LOGIN`.
fn behind_login(request: &Request, reply: Reply) -> Reply {
    if request.has(LOGIN) {
        reply
    } else {
        Reply::new(401, "www-authenticate: Basic realm=r\r\n", "")
    }
}

#[tokio::test]
async fn the_login_is_not_forwarded_after_any_number_of_redirects() {
    let storage = Registry::start(content().0, |request, reply| {
        match request.target().strip_prefix("/hop") {
            Some(rest) => Reply::new(307, &format!("location: {rest}\r\n"), ""),
            None => reply,
        }
    })
    .await;
    let host = storage.host.clone();
    let registry = Registry::start(Content::default(), move |request, _| {
        let location = format!("location: http://{host}/hop/hop{}\r\n", request.target());
        behind_login(request, Reply::new(307, &location, ""))
    })
    .await;
    let (_directory, store) = registry.store();
    store.pull(APP, &secret("ann", "p")).await.unwrap();
    assert_eq!(storage.count_requests_with("authorization:"), 0);
}

#[tokio::test]
async fn a_sign_in_page_gives_no_access_to_a_private_image() {
    let (content, digest) = content();
    let shows_sign_in_page = Arc::new(AtomicBool::new(false));
    let switch = shows_sign_in_page.clone();
    let registry = Registry::start(content, move |request, reply| {
        if shows_sign_in_page.load(Ordering::SeqCst) {
            return Reply::new(200, "", "<html>");
        }
        behind_login(request, reply)
    })
    .await;
    let (_directory, store) = registry.store();
    store.pull(APP, &secret("ann", "p")).await.unwrap();
    switch.store(true, Ordering::SeqCst);
    store
        .pull(&format!("a.test/team/app@{digest}"), &[])
        .await
        .unwrap_err();
    assert_eq!(store.get_for(APP, &[]).unwrap(), None);
}

#[tokio::test]
async fn an_imported_image_stays_usable_by_all_pods_after_a_pull_with_a_login() {
    let (content, digest) = content();
    let manifest: Value = serde_json::from_slice(&content.0[&digest]).unwrap();
    let blob = |descriptor: &Value| content.0[descriptor["digest"].as_str().unwrap()].as_slice();
    let listed = json!([{"Config": "c", "RepoTags": [APP], "Layers": ["l"]}]).to_string();
    let archive = crate::tests::tar_of(&[
        ("c", blob(&manifest["config"])),
        ("l", blob(&manifest["layers"][0])),
        ("manifest.json", listed.as_bytes()),
    ]);
    let (directory, store) = Registry::start(content, behind_login).await.store();
    let path = directory.path().join("a.tar");
    std::fs::write(&path, archive).unwrap();
    store.import(&path).await.unwrap();
    store.pull(APP, &secret("ann", "p")).await.unwrap();
    assert!(store.get_for(APP, &[]).unwrap().is_some());
}

#[tokio::test]
async fn garbage_collection_during_a_pull_keeps_only_the_files_of_that_pull() {
    let shared = Arc::new(std::sync::OnceLock::<ImageStore>::new());
    let collector = shared.clone();
    let registry = Registry::start(content().0, move |request, reply| {
        let store = collector.get().unwrap();
        let garbage = store.inner.layers_directory().join("0".repeat(64));
        std::fs::create_dir(&garbage).unwrap();
        store.gc(&Default::default()).unwrap();
        assert!(!garbage.exists());
        Reply {
            close_after_bytes: is_layer(&reply).then_some(700),
            ..ranged(request, reply)
        }
    })
    .await;
    let (_directory, store) = registry.store();
    let store = shared.get_or_init(|| store);
    assert_eq!(text(&store.pull(APP, &[]).await.unwrap()), "hello");
}
