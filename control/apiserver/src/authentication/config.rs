//! The AuthenticationConfiguration file, whose three API versions have the same fields. The
//! `--oidc-*` flags are converted to the same type.
//!
//! Upstream: apiserver/pkg/apis/apiserver/v1 and pkg/kubeapiserver/options/authentication.go.

use caravel_auth::oidc::OidcFlags;
use serde::Deserialize;

const VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Configuration {
    pub api_version: String,
    pub kind: String,
    pub jwt: Vec<Jwt>,
    pub anonymous: Option<Anonymous>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Jwt {
    pub issuer: Issuer,
    pub claim_validation_rules: Vec<ClaimRule>,
    pub claim_mappings: Mappings,
    pub user_validation_rules: Vec<UserRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Issuer {
    pub url: String,
    #[serde(rename = "discoveryURL")]
    pub discovery_url: String,
    pub certificate_authority: String,
    pub audiences: Vec<String>,
    pub audience_match_policy: String,
    pub egress_selector_type: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ClaimRule {
    pub claim: String,
    pub required_value: String,
    pub expression: String,
    pub message: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UserRule {
    pub expression: String,
    pub message: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Mappings {
    pub username: Prefixed,
    pub groups: Prefixed,
    pub uid: Unprefixed,
    pub extra: Vec<Extra>,
}

/// The source of a user attribute: a claim with a prefix, or an expression.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Prefixed {
    pub claim: String,
    pub prefix: Option<String>,
    pub expression: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Unprefixed {
    pub claim: String,
    pub expression: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Extra {
    pub key: String,
    pub value_expression: String,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Anonymous {
    pub enabled: bool,
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Condition {
    pub path: String,
}

impl Anonymous {
    pub(crate) fn allows(&self, path: &str) -> bool {
        let listed = self
            .conditions
            .iter()
            .any(|condition| condition.path == path);
        self.enabled && (listed || self.conditions.is_empty())
    }
}

impl Configuration {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.trim().is_empty() {
            return Err("empty config data".to_owned());
        }
        let parsed: Self = caravel_yaml::from_str(text).map_err(|error| error.to_string())?;
        let (kind, version) = (&parsed.kind, &parsed.api_version);
        if kind != "AuthenticationConfiguration" || !VERSIONS.contains(&version.as_str()) {
            return Err(format!(
                "no kind {kind:?} is registered for version {version:?}; expected AuthenticationConfiguration in {}",
                VERSIONS[0]
            ));
        }
        Ok(parsed)
    }
}

impl From<OidcFlags> for Configuration {
    fn from(flags: OidcFlags) -> Self {
        // As in upstream, the default prefix is the issuer's URL, except for the `email` claim. `-`
        // means no prefix.
        let prefix = match flags.username_prefix.as_str() {
            "" if flags.username_claim != "email" => format!("{}#", flags.issuer_url),
            "-" => String::new(),
            _ => flags.username_prefix,
        };
        let claim = |claim, prefix| Prefixed {
            claim,
            prefix: Some(prefix),
            expression: String::new(),
        };
        let rule = |(claim, required_value)| ClaimRule {
            claim,
            required_value,
            ..ClaimRule::default()
        };
        let jwt = Jwt {
            issuer: Issuer {
                url: flags.issuer_url,
                certificate_authority: flags.ca,
                audiences: vec![flags.client_id],
                ..Issuer::default()
            },
            claim_validation_rules: flags.required_claims.into_iter().map(rule).collect(),
            claim_mappings: Mappings {
                username: claim(flags.username_claim, prefix),
                groups: claim(flags.groups_claim, flags.groups_prefix),
                ..Mappings::default()
            },
            user_validation_rules: Vec::new(),
        };
        Self {
            jwt: vec![jwt],
            ..Self::default()
        }
    }
}
