//! Tests which certificates and tokens authenticate.

use super::*;
use crate::authn::token::{Bound, TokenSpec};
use crate::certificate::parse_pem;

const ACCOUNT: &str = "sa";
const ACCOUNT_UID: &str = "su";
const POD_UID: &str = "pu";

/// A cluster with the service account `ACCOUNT`, and at most one pod.
#[derive(Debug)]
struct View {
    pod_uid: Option<&'static str>,
    /// The pod's deletion timestamp, in Unix time.
    pod_deleted_at: Option<u64>,
}

const WITHOUT_POD: View = View {
    pod_uid: None,
    pod_deleted_at: None,
};
const WITH_POD: View = View {
    pod_uid: Some(POD_UID),
    pod_deleted_at: None,
};

impl IdentityView for View {
    fn service_account_uid(&self, _: &str, name: &str) -> Option<String> {
        (name == ACCOUNT).then(|| ACCOUNT_UID.into())
    }
    fn pod(&self, _: &str, _: &str) -> Option<BoundObject> {
        self.pod_uid.map(|uid| BoundObject {
            uid: uid.into(),
            deleted: self.pod_deleted_at,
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
    let other_authority = Authority::create(crate::authority::DEFAULT_ISSUER).unwrap();
    let authenticator = Authenticator::new(authority.clone()).unwrap();
    let authenticate = |headers: &HeaderMap, chain: &[CertificateDer<'static>]| {
        authenticator.authenticate(headers, chain, &WITHOUT_POD)
    };
    let identify = |headers: &HeaderMap, chain: &[CertificateDer<'static>]| {
        let identity = authenticate(headers, chain).expect("the credentials are valid");
        identity.expect("the request has credentials")
    };
    let no_headers = HeaderMap::new();

    let admin_chain = parse_pem(&authority.issue_admin().unwrap().cert_pem);
    let admin = identify(&no_headers, &admin_chain);
    assert_eq!(admin.user.name, "kubernetes-admin");
    assert_eq!(
        admin.user.groups,
        ["system:masters", "system:authenticated"]
    );
    let credential = &admin.user.extra[CREDENTIAL][0];
    assert_eq!(credential.len(), "X509SHA256=".len() + 64, "{credential}");

    let foreign_chain = parse_pem(&other_authority.issue_admin().unwrap().cert_pem);
    assert!(authenticate(&no_headers, &foreign_chain).is_err());
    // A request without credentials is no error, but has no user.
    assert!(authenticate(&no_headers, &[]).unwrap().is_none());

    // A front proxy is not a user itself. It names the user in the `X-Remote-*` headers.
    let proxy_chain = parse_pem(&authority.issue_front_proxy_client().unwrap().cert_pem);
    assert!(authenticate(&no_headers, &proxy_chain).is_err());
    let mut jane_headers = HeaderMap::new();
    jane_headers.insert("x-remote-user", "jane".parse().unwrap());
    let jane = identify(&jane_headers, &proxy_chain);
    assert_eq!(jane.user.name, "jane");
    assert_eq!(jane.method, Method::FrontProxy);
    assert!(jane.user.in_group(AUTHENTICATED));

    let mut anonymous_headers = HeaderMap::new();
    anonymous_headers.insert("x-remote-user", "system:anonymous".parse().unwrap());
    anonymous_headers.insert("x-remote-group", UNAUTHENTICATED.parse().unwrap());
    let anonymous = identify(&anonymous_headers, &proxy_chain);
    assert_eq!(anonymous.user, UserInfo::anonymous());

    // With any other certificate, those headers are ignored.
    let impostor = identify(&jane_headers, &admin_chain);
    assert_eq!(impostor.user.name, "kubernetes-admin");
}

#[test]
fn tokens_are_invalid_once_their_bound_object_is_deleted() {
    let authority = Arc::new(Authority::create(crate::authority::DEFAULT_ISSUER).unwrap());
    let authenticator = Authenticator::new(authority.clone()).unwrap();
    let spec = TokenSpec {
        namespace: "ns".into(),
        service_account: ACCOUNT.into(),
        uid: ACCOUNT_UID.into(),
        audiences: vec![],
        ttl: 600,
        bound: Some(Bound::Pod {
            name: "p".into(),
            uid: POD_UID.into(),
            node: None,
        }),
    };
    let token = authority.tokens().issue(&spec, now()).unwrap().token;
    let mut headers = HeaderMap::new();
    headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
    let deleted_ago = |seconds: u64| View {
        pod_deleted_at: Some(now() - seconds),
        ..WITH_POD
    };
    let recreated = View {
        pod_uid: Some("other"),
        ..WITH_POD
    };
    for (view, is_valid) in [
        (WITH_POD, true),
        // A token stays valid for 60 s after its pod's deletion timestamp.
        (deleted_ago(10), true),
        (deleted_ago(100), false),
        (recreated, false),
        (WITHOUT_POD, false),
    ] {
        let result = authenticator.authenticate(&headers, &[], &view);
        assert_eq!(result.is_ok(), is_valid, "{view:?}");
    }

    let for_other_audience = authenticator.authenticate_token(&token, &["vault".into()], &WITH_POD);
    assert!(for_other_audience.is_err());

    let wrong_account_uid = TokenSpec {
        uid: "old".into(),
        ..spec.clone()
    };
    let unknown_account = TokenSpec {
        service_account: "nobody".into(),
        ..spec
    };
    for bad_spec in [wrong_account_uid, unknown_account] {
        let token = authority.tokens().issue(&bad_spec, now()).unwrap().token;
        assert!(
            authenticator
                .authenticate_token(&token, &[], &WITH_POD)
                .is_err()
        );
    }

    headers.insert("authorization", "Bearer nonsense".parse().unwrap());
    assert!(
        authenticator
            .authenticate(&headers, &[], &WITH_POD)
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
    /// Each list is separated by spaces. Without any issuers, the issuer is `default`.
    struct Case {
        issuers_at_issue: &'static str,
        requested_audiences: &'static str,
        issuers_at_use: &'static str,
        expected_iss: &'static str,
        /// The audiences for which the API server accepts the token, or `None` if it refuses it.
        accepted: Option<&'static str>,
    }
    for case in [
        // The issuer is set, changed or removed after the token was issued.
        Case {
            issuers_at_issue: "",
            requested_audiences: "",
            issuers_at_use: "a",
            expected_iss: "default",
            accepted: Some("default"),
        },
        Case {
            issuers_at_issue: "a",
            requested_audiences: "",
            issuers_at_use: "b",
            expected_iss: "a",
            accepted: Some("a"),
        },
        Case {
            issuers_at_issue: "a",
            requested_audiences: "",
            issuers_at_use: "",
            expected_iss: "a",
            accepted: Some("a"),
        },
        // The first issuer becomes `iss`, and all become audiences.
        Case {
            issuers_at_issue: "b a",
            requested_audiences: "",
            issuers_at_use: "b a",
            expected_iss: "b",
            accepted: Some("b a"),
        },
        // The API server always accepts the default issuer as an audience.
        Case {
            issuers_at_issue: "a",
            requested_audiences: "default",
            issuers_at_use: "a",
            expected_iss: "a",
            accepted: Some("default"),
        },
        // A former issuer is accepted as an audience only in the tokens that it issued.
        Case {
            issuers_at_issue: "b",
            requested_audiences: "a",
            issuers_at_use: "b",
            expected_iss: "b",
            accepted: None,
        },
        // This token is meant for another service.
        Case {
            issuers_at_issue: "a",
            requested_audiences: "cloud",
            issuers_at_use: "a",
            expected_iss: "a",
            accepted: None,
        },
    ] {
        configure(case.issuers_at_issue);
        let spec = TokenSpec {
            namespace: "ns".into(),
            service_account: ACCOUNT.into(),
            uid: ACCOUNT_UID.into(),
            audiences: list(case.requested_audiences),
            ttl: 600,
            bound: None,
        };
        let token = authority.tokens().issue(&spec, now()).unwrap().token;
        configure(case.issuers_at_use);
        assert_eq!(
            authority.tokens().verify(&token, now()).unwrap().iss,
            case.expected_iss
        );
        let found = authenticator.authenticate_token(&token, &[], &WITHOUT_POD);
        assert_eq!(
            found.ok().map(|value| value.audiences),
            case.accepted.map(list),
            "{} to {}",
            case.issuers_at_issue,
            case.issuers_at_use
        );
    }
}
