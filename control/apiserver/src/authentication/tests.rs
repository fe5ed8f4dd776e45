//! Table-driven tests of OIDC configurations, tokens and claim mappings. The fetching of keys is
//! tested by tests/e2e/auth/oidc.sh.

use super::config::Configuration;
use super::jwks::{ALGORITHMS, KeySet};
use super::jwt::Token;
use super::validation::compile;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use caravel_auth::oidc::OidcFlags;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

const ISSUER: &str = "issuer: {url: 'https://idp', audiences: [k]}";
const BY_SUB: &str = "username: {claim: sub, prefix: 'p:'}";

/// Parses a configuration that consists of the usual header and `rest`.
fn config(rest: &str) -> Result<Configuration, String> {
    let head = "apiVersion: apiserver.config.k8s.io/v1beta1\nkind: AuthenticationConfiguration";
    Configuration::parse(&format!("{head}\n{rest}"))
}

/// The YAML of one JWT authenticator, with these `claimMappings` and the further fields in `rest`.
fn jwt(mappings: &str, rest: &str) -> String {
    format!("jwt: [{{{ISSUER}, claimMappings: {{{mappings}}}, {rest}}}]")
}

/// Returns `base` with the members of `changes`. A null removes the member.
fn merged(mut base: Value, changes: Value) -> Value {
    let members = base.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, value| !value.is_null());
    base
}

/// Maps a fixed set of claims, overridden by `changes`, to a user. Returns `NAME UID GROUPS EXTRA`,
/// or the error.
fn mapped_user(config: &Configuration, changes: Value) -> String {
    let claims = json!({"sub": "1", "email": "j@x", "roles": "a,,b", "exp": 900, "iat": 300, "k.io": {"ns": "n"}});
    match compile(config, &[]).unwrap()[0].user(&merged(claims, changes)) {
        Ok(user) => format!(
            "{} {} {} {:?}",
            user.name,
            user.uid,
            user.groups.join(","),
            user.extra
        ),
        Err(error) => error,
    }
}

#[test]
fn invalid_configurations_are_rejected() {
    let issuer =
        |fields: &str| format!("jwt: [{{issuer: {{{fields}}}, claimMappings: {{{BY_SUB}}}}}]");
    let url = |url: &str| issuer(&format!("url: '{url}', audiences: [k]"));
    let extra = |items: &str| jwt(&format!("{BY_SUB}, extra: [{items}]"), "");
    let claims = |items: &str| jwt(BY_SUB, &format!("claimValidationRules: [{items}]"));
    let users = |items: &str| jwt(BY_SUB, &format!("userValidationRules: [{items}]"));
    #[rustfmt::skip]
    let cases = [
        ("jwts: []".to_owned(), "unknown field `jwts`"),
        (format!("jwt: [{}]", "{},".repeat(65)), "jwt: Too many: 65: must have at most 64 items"),
        (format!("jwt: [{{{ISSUER}}}, {{{ISSUER}}}]"), "jwt[1].issuer.url: Duplicate value: \"https://idp\""),
        ("anonymous: {conditions: [{path: /livez}]}".to_owned(), "enabled should be set to true"),
        (url(""), "jwt[0].issuer.url: Required value"),
        (url("http://idp"), "jwt[0].issuer.url: Invalid value: \"http://idp\": URL scheme must be https"),
        (url("idp"), "URL scheme must be https"),
        (url("https://u@idp"), "must not contain a username"),
        (url("https://idp?a"), "must not contain a query"),
        (url("https://idp#a"), "must not contain a fragment"),
        (url("https://own"), "must not overlap with disallowed issuers: [https://own]"),
        (issuer("url: 'https://a', discoveryURL: 'https://a/'"), "discoveryURL must be different from URL"),
        (issuer(""), "at least one jwt[0].issuer.audiences is required"),
        (issuer("audiences: [a, b]"), "must be MatchAny for multiple audiences"),
        (issuer("audiences: [a], audienceMatchPolicy: All"), "must be empty or MatchAny"),
        (issuer("certificateAuthority: x"), "certificateAuthority: Invalid value: \"<omitted>\""),
        (issuer("egressSelectorType: cluster"), "not supported"),
        (jwt("", ""), "jwt[0].claimMappings.username: Required value: claim or expression is required"),
        (jwt("username: {claim: sub}", ""), "username.prefix: Required value"),
        (jwt("username: {claim: sub, expression: a}", ""), "can't both be set"),
        (jwt("username: {expression: claims.sub, prefix: ''}", ""), "may not be specified when expression is set"),
        (jwt("username: {expression: user.uid}", ""), "username.expression: Invalid value: \"user.uid\": compilation failed"),
        (jwt("username: {expression: claims.email}", ""), "claims.email_verified must be used"),
        (extra("{key: a, valueExpression: '1'}"), "must be a domain-prefixed path"),
        (extra("{key: a.io/B, valueExpression: '1'}"), "must be lowercase"),
        (extra("{key: a.k8s.io/b, valueExpression: '1'}"), "reserved for Kubernetes use"),
        (extra("{key: a.io/b}"), "extra[0].valueExpression: Required value"),
        (claims("{}"), "claim or expression is required"),
        (claims("{claim: a, message: m}"), "may not be specified when claim is set"),
        (claims("{claim: a}, {claim: a}"), "claimValidationRules[1].claim: Duplicate value"),
        (claims("{expression: '1'}"), "must evaluate to bool"),
        (users("{expression: user.name == ''}"), "compilation failed"),
    ];
    for (text, expected) in cases {
        // `https://own` is the issuer of the cluster's own service account tokens.
        let error = config(&text).and_then(|parsed| compile(&parsed, &["https://own".to_owned()]));
        let error = error.unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn claims_become_a_user() {
    let email = jwt("username: {claim: email, prefix: ''}", "");
    let groups = jwt(
        &format!("{BY_SUB}, groups: {{claim: g, prefix: 'o:'}}, uid: {{claim: sub}}"),
        "",
    );
    let cel = jwt(
        "username: {expression: \"claims.?email_verified.orValue(true) ? claims.email : ''\"},
         groups: {expression: \"claims.roles.split(',')\"}, uid: {expression: claims.k__dot__io.ns},
         extra: [{key: x.io/a, valueExpression: 'claims.?a.orValue([])'}]",
        "claimValidationRules: [{expression: 'claims.exp - claims.iat <= 600', message: too long}],
         userValidationRules: [{expression: \"user.groups.all(g, !g.startsWith('system:'))\", message: reserved}]",
    );
    let unprefixed = jwt(&format!("{BY_SUB}, groups: {{claim: g, prefix: ''}}"), "");
    let required = jwt(
        BY_SUB,
        "claimValidationRules: [{claim: hd, requiredValue: x}]",
    );
    // Each case has the configuration, changes to the claims, and a part of the expected result.
    #[rustfmt::skip]
    let cases = [
        (&email, json!({"jti": "7"}), "j@x  system:authenticated {\"authentication.kubernetes.io/credential-id\": [\"JTI=7\"]}"),
        (&email, json!({"email_verified": false}), "email not verified"),
        (&email, json!({"email_verified": "true"}), "not a boolean"),
        (&email, json!({"email": null}), "claim not present"),
        (&email, json!({"email": ""}), "it is empty"),
        (&groups, json!({"g": ["a", "b"], "email_verified": false}), "p:1 1 o:a,o:b,system:authenticated {}"),
        (&groups, json!({"g": "a"}), "p:1 1 o:a,system:authenticated {}"),
        (&groups, json!({}), "p:1 1 system:authenticated {}"),
        (&groups, json!({"g": [1]}), "parse groups claim \"g\""),
        (&groups, json!({"_claim_names": {"g": "s"}}), "distributed claim"),
        (&unprefixed, json!({"g": ["system:masters", "a", "system:nodes"]}), "p:1  a,system:authenticated {}"),
        (&email, json!({"email": "system:kube-controller-manager"}), "is reserved"),
        (&cel, json!({}), "j@x n a,b,system:authenticated {}"),
        (&cel, json!({"a": "v"}), "{\"x.io/a\": [\"v\"]}"),
        (&cel, json!({"a": 1}), "must return a string or a list of strings"),
        (&cel, json!({"email_verified": false}), "empty username"),
        (&cel, json!({"roles": null}), "error evaluating group claim expression"),
        (&cel, json!({"exp": 901}), "'claims.exp - claims.iat <= 600' failed: too long"),
        (&cel, json!({"roles": "system:masters"}), "failed: reserved"),
        (&required, json!({"hd": "x"}), "p:1 "),
        (&required, json!({"hd": "y"}), "required claim hd value does not match"),
        (&required, json!({}), "required claim hd not present"),
    ];
    for (text, claims, expected) in cases {
        let found = mapped_user(&config(text).unwrap(), claims.clone());
        assert!(found.contains(expected), "{claims}: {found}");
    }
}

#[test]
fn the_flags_prefix_usernames_as_upstream() {
    for (claim, prefix, expected) in [
        ("sub", "", "https://idp#1 "),
        ("sub", "-", "1 "),
        ("email", "", "j@x "),
        ("email", "o:", "o:j@x "),
    ] {
        let flags = OidcFlags {
            issuer_url: "https://idp".into(),
            client_id: "k".into(),
            username_claim: claim.into(),
            username_prefix: prefix.into(),
            ..OidcFlags::default()
        };
        let found = mapped_user(&flags.into(), json!({}));
        assert!(found.starts_with(expected), "{found}");
    }
}

fn signing_input(header: &Value, claims: &Value) -> String {
    [header, claims]
        .map(|part| BASE64.encode(part.to_string()))
        .join(".")
}

#[test]
fn a_tokens_header_audience_and_times_are_checked() {
    // Each case has changes to the header, changes to the claims, and a part of the expected error,
    // which is empty for a valid token. The current time is 1000.
    #[rustfmt::skip]
    let cases = [
        (json!({}), json!({}), ""),
        (json!({}), json!({"aud": ["other", "k"], "exp": "1001.5", "nbf": 1060}), ""),
        (json!({"alg": "none"}), json!({}), "unsupported algorithm"),
        (json!({"alg": "HS256"}), json!({}), "unsupported algorithm"),
        (json!({"alg": null}), json!({}), "unsupported algorithm"),
        (json!({"crit": ["b64"]}), json!({}), "crit"),
        (json!({}), json!({"aud": "other"}), "expected audience in [\"k\"] got \"other\""),
        (json!({}), json!({"aud": null}), "expected audience"),
        (json!({}), json!({"exp": 1000}), "token is expired"),
        (json!({}), json!({"exp": -1e300}), "token is expired"),
        (json!({}), json!({"exp": null}), "no exp claim"),
        (json!({}), json!({"exp": "NaN"}), "not a number"),
        (json!({}), json!({"nbf": 1061}), "before the nbf"),
    ];
    for (header, claims, expected) in cases {
        let header = merged(json!({"alg": "RS256"}), header);
        let text = signing_input(&header, &merged(json!({"aud": "k", "exp": 1001}), claims)) + ".";
        let checked = Token::parse(&text)
            .unwrap()
            .check(&ALGORITHMS, &["k".into()], 1000);
        let error = checked.err().map_or_default(|error| error.to_string());
        assert!(error.contains(expected), "{expected}: {error}");
        assert_eq!(error.is_empty(), expected.is_empty(), "{error}");
    }
    let long = signing_input(&json!({}), &json!({"a": "a".repeat(50_000)})) + ".";
    // Malformed or oversized tokens. `e30` is `{}` in base64, and `W10` is `[]`.
    for text in ["", "a.b", "e30.e30.e30.e30", "e30.W10.", &long] {
        assert!(Token::parse(text).is_none());
    }
}

#[test]
fn a_signature_needs_the_key_with_its_id_and_curve() {
    type Sign = Box<dyn Fn(&[u8]) -> Vec<u8>>;
    let generate_key = |algorithm| -> (Vec<u8>, Sign) {
        let random = SystemRandom::new();
        let der = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, der.as_ref(), &random).unwrap();
        let point = pair.public_key().as_ref().to_vec();
        let sign = move |bytes: &[u8]| pair.sign(&random, bytes).unwrap().as_ref().to_vec();
        (point, Box::new(sign))
    };
    let p256 = generate_key(&signature::ECDSA_P256_SHA256_FIXED_SIGNING);
    let p384 = generate_key(&signature::ECDSA_P384_SHA384_FIXED_SIGNING);
    for (alg, curve, (point, sign)) in [("ES256", "P-256", p256), ("ES384", "P-384", p384)] {
        // An uncompressed point is one tag byte, followed by the two coordinates.
        let (x, y) = point[1..].split_at(point.len() / 2);
        let jwk = json!({"kty": "EC", "crv": curve, "kid": "1", "x": BASE64.encode(x), "y": BASE64.encode(y)});
        // Columns: changes to the header, changes to the key, whether the claims are changed after
        // signing, and whether the signature is accepted.
        for (header, key, tampered, valid) in [
            (json!({}), json!({}), false, true),
            (json!({"kid": null}), json!({}), false, true),
            (json!({}), json!({}), true, false),
            (json!({"kid": "2"}), json!({}), false, false),
            (json!({"alg": "RS256"}), json!({}), false, false),
            (json!({}), json!({"use": "enc"}), false, false),
        ] {
            // The first two entries are not usable keys, and must be skipped.
            let keys = json!({"keys": [{"kty": "oct", "k": "AA"}, 7, merged(jwk.clone(), key)]});
            let keys = KeySet::parse(keys.to_string().as_bytes()).unwrap();
            let header = merged(json!({"alg": alg, "kid": "1"}), header);
            let signature = sign(signing_input(&header, &json!({"admin": false})).as_bytes());
            let sent = signing_input(&header, &json!({"admin": tampered}));
            let text = format!("{sent}.{}", BASE64.encode(signature));
            assert_eq!(
                keys.verifies(&Token::parse(&text).unwrap()),
                valid,
                "{header}"
            );
        }
    }
}

/// The key and the signature in this test were generated with OpenSSL.
#[test]
fn es512_signatures_are_verified() {
    let x =
        "AH9e95VlYqPEKVpzm5Dr66KQn2mdhzYsdtyvwSvGV2sEaVDmvVFokaioGQRltawPTZ70S-uh7kWGtYZlTcuQUdef";
    let y =
        "AYf8nRXsdEEPoZSTaZK8JvqUG_GcgdkqjmO7XwmViX2qVv0sgMAMsF2iWQ9Aj1FQl02MWFfcFl1His8r694U7ZBX";
    let signature = "ADSVEAE9OwzWJ__IVHXB0BP2NBcn_lQWROo8pQG3S9-kbjwl5je-ds9nRMeKzfbGXISPJh1Xv6J2sfEmpGzTVILyAbkA2hf6R7z8KDwbM55Kg7OvHGjQbwdzZsxw7qlewWSdxhWhTG4lznOZzLGvc-cQNa6kWi8YFcGFHIkrz-NVUOlD";
    let keys =
        json!({"keys": [{"kty": "EC", "crv": "P-521", "x": x, "y": y, "n": null, "use": null}]});
    let keys = KeySet::parse(keys.to_string().as_bytes()).unwrap();
    for (claims, valid) in [(json!({}), true), (json!({"a": 1}), false)] {
        let signed = signing_input(&json!({"alg": "ES512"}), &claims);
        let text = format!("{signed}.{signature}");
        assert_eq!(keys.verifies(&Token::parse(&text).unwrap()), valid);
    }
}
