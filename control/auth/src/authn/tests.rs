//! Tests which certificates and tokens authenticate.

use super::*;
use crate::authn::token::{Bound, TokenSpec};

/// A cluster with the service account `sa` and one pod. The fields are the pod's UID and its
/// deletion timestamp. An empty UID means that the pod does not exist.
struct View(&'static str, Option<u64>);
impl IdentityView for View {
    fn service_account_uid(&self, _: &str, name: &str) -> Option<String> {
        (name == "sa").then(|| "su".into())
    }
    fn pod(&self, _: &str, _: &str) -> Option<BoundObject> {
        (!self.0.is_empty()).then(|| BoundObject {
            uid: self.0.into(),
            deleted: self.1,
        })
    }
    fn secret(&self, _: &str, _: &str) -> Option<BoundObject> {
        None
    }
    fn bootstrap_token(&self, _: &str) -> Option<BootstrapToken> {
        None
    }
    fn node(&self, _: &str) -> Option<BoundObject> {
        None
    }
}

fn now() -> u64 {
    caravel_host::clock::machine()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs()
}

#[test]
fn a_client_certificate_identifies_a_user_unless_another_ca_signed_it() {
    let authority = Arc::new(Authority::create(crate::authority::DEFAULT_ISSUER).unwrap());
    let other = Authority::create(crate::authority::DEFAULT_ISSUER).unwrap();
    let authenticator = Authenticator::new(authority.clone()).unwrap();
    let view = View("", None);
    let admin = crate::certificate::parse_pem(&authority.issue_admin().unwrap().cert_pem);
    let found = authenticator
        .authenticate(&HeaderMap::new(), &admin, &view)
        .unwrap()
        .unwrap();
    assert_eq!(found.user.name, "kubernetes-admin");
    assert_eq!(
        found.user.groups,
        ["system:masters", "system:authenticated"]
    );
    let credential = &found.user.extra[CREDENTIAL][0];
    assert_eq!(credential.len(), "X509SHA256=".len() + 64, "{credential}");
    let foreign = crate::certificate::parse_pem(&other.issue_admin().unwrap().cert_pem);
    assert!(
        authenticator
            .authenticate(&HeaderMap::new(), &foreign, &view)
            .is_err()
    );
    assert!(
        authenticator
            .authenticate(&HeaderMap::new(), &[], &view)
            .unwrap()
            .is_none()
    );
    // A front proxy's certificate is not a user itself, and no other certificate may set the `X-Remote-*` headers.
    let proxy =
        crate::certificate::parse_pem(&authority.issue_front_proxy_client().unwrap().cert_pem);
    assert!(
        authenticator
            .authenticate(&HeaderMap::new(), &proxy, &view)
            .is_err()
    );
    let mut headers = HeaderMap::new();
    headers.insert("x-remote-user", "jane".parse().unwrap());
    let jane = authenticator
        .authenticate(&headers, &proxy, &view)
        .unwrap()
        .unwrap();
    assert_eq!(
        (jane.user.name.as_str(), jane.method),
        ("jane", Method::FrontProxy)
    );
    assert!(jane.user.in_group(AUTHENTICATED));
    let mut anonymous = HeaderMap::new();
    anonymous.insert("x-remote-user", "system:anonymous".parse().unwrap());
    anonymous.insert("x-remote-group", UNAUTHENTICATED.parse().unwrap());
    let anonymous = authenticator.authenticate(&anonymous, &proxy, &view);
    assert_eq!(anonymous.unwrap().unwrap().user, UserInfo::anonymous());
    assert_eq!(
        authenticator
            .authenticate(&headers, &admin, &view)
            .unwrap()
            .unwrap()
            .user
            .name,
        "kubernetes-admin"
    );
}

#[test]
fn tokens_are_invalid_once_their_bound_object_is_deleted() {
    let authority = Arc::new(Authority::create(crate::authority::DEFAULT_ISSUER).unwrap());
    let authenticator = Authenticator::new(authority.clone()).unwrap();
    let spec = TokenSpec {
        namespace: "ns".into(),
        service_account: "sa".into(),
        uid: "su".into(),
        audiences: vec![],
        ttl: 600,
        bound: Some(Bound::Pod {
            name: "p".into(),
            uid: "pu".into(),
            node: None,
        }),
    };
    let token = authority.tokens().issue(&spec, now()).unwrap().token;
    let mut headers = HeaderMap::new();
    headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
    // A token stays valid for 60 s after its pod's deletion timestamp.
    let cases = [
        (View("pu", None), true),
        (View("pu", Some(now() - 10)), true),
        (View("pu", Some(now() - 100)), false),
        (View("other", None), false),
        (View("", None), false),
    ];
    for (view, is_valid) in cases {
        assert_eq!(
            authenticator.authenticate(&headers, &[], &view).is_ok(),
            is_valid,
            "{:?} {:?}",
            view.0,
            view.1
        );
    }
    assert!(
        authenticator
            .authenticate_token(&token, &["vault".into()], &View("pu", None))
            .is_err()
    );
    let (wrong_uid, unknown_account) = (
        TokenSpec {
            uid: "old".into(),
            ..spec.clone()
        },
        TokenSpec {
            service_account: "nobody".into(),
            ..spec
        },
    );
    for bad in [wrong_uid, unknown_account] {
        let token = authority.tokens().issue(&bad, now()).unwrap().token;
        assert!(
            authenticator
                .authenticate_token(&token, &[], &View("pu", None))
                .is_err()
        );
    }
    headers.insert("authorization", "Bearer nonsense".parse().unwrap());
    assert!(
        authenticator
            .authenticate(&headers, &[], &View("pu", None))
            .is_err()
    );
}

#[test]
fn tokens_stay_valid_when_the_issuer_changes() {
    let authority = Arc::new(Authority::create("default").unwrap());
    let authenticator = Authenticator::new(authority.clone()).unwrap();
    let list = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
    let configure = |issuers| {
        let config = crate::authn::token::IssuerConfig {
            issuers: list(issuers),
            jwks_uri: None,
        };
        authority.set_issuer(&config).unwrap();
        // Reloading the keys must keep the issuer settings.
        authority.replace(&authority.to_pem()).unwrap();
    };
    // A token is requested for `audiences` while the configured issuers are `before`, and is used
    // once they are `after`. `issuer` is the token's expected `iss` claim. `accepted` lists the
    // audiences for which the API server accepts the token. Lists are separated by spaces.
    for (before, audiences, after, issuer, accepted) in [
        ("", "", "a", "default", Some("default")),
        ("a", "", "b", "a", Some("a")),
        ("a", "", "", "a", Some("a")),
        ("b a", "", "b a", "b", Some("b a")),
        ("a", "default", "a", "a", Some("default")),
        ("b", "a", "b", "b", None),
        ("a", "cloud", "a", "a", None),
    ] {
        configure(before);
        let spec = TokenSpec {
            namespace: "ns".into(),
            service_account: "sa".into(),
            uid: "su".into(),
            audiences: list(audiences),
            ttl: 600,
            bound: None,
        };
        let token = authority.tokens().issue(&spec, now()).unwrap().token;
        configure(after);
        assert_eq!(
            authority.tokens().verify(&token, now()).unwrap().iss,
            issuer
        );
        let found = authenticator.authenticate_token(&token, &[], &View("", None));
        assert_eq!(
            found.ok().map(|value| value.audiences),
            accepted.map(list),
            "{before} to {after}"
        );
    }
}
