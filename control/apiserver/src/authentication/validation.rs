//! Validates an AuthenticationConfiguration and compiles its claim mappings and rules. This module
//! does no I/O.
//!
//! Upstream: apiserver/pkg/apis/apiserver/validation/validation.go. The error messages are
//! upstream's.

use super::config::{ClaimRule, Configuration, Extra, Issuer, Jwt, Prefixed, UserRule};
use super::expression::{Expression, Variable};
use super::mapping::{Mapping, Source};
use caravel_api::{FieldError, FieldErrors, Path, names};
use caravel_auth::certificate;
use std::collections::HashSet;

const MAX_ISSUERS: usize = 64;
const BOTH: &str = "claim and expression can't both be set";
const NEITHER: &str = "claim or expression is required";
const ONLY_WITH_CLAIM: &str = "may not be specified when expression is set";
const UNVERIFIED_EMAIL: &str = "claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression";

/// Returns a [`Mapping`] for each issuer, in order. It holds the issuer's compiled claim mappings
/// and validation rules. `disallowed` lists the issuers of service account tokens, which no JWT
/// authenticator may use.
pub(crate) fn compile(
    config: &Configuration,
    disallowed: &[String],
) -> Result<Vec<Mapping>, String> {
    let (mut errors, root) = (ErrorList(FieldErrors::new()), Path::new("jwt"));
    if config.jwt.len() > MAX_ISSUERS {
        return Err(FieldError::too_many(&root, config.jwt.len(), MAX_ISSUERS).to_string());
    }
    let (mut urls, mut discovery_urls) = (HashSet::new(), HashSet::new());
    let mut mappings = Vec::new();
    for (index, jwt) in config.jwt.iter().enumerate() {
        let at = root.index(index).child("issuer");
        errors.issuer(&jwt.issuer, disallowed, &at);
        mappings.push(errors.mapping(jwt, &root.index(index)));
        errors.unique(&mut urls, &jwt.issuer.url, &at.child("url"));
        if !jwt.issuer.discovery_url.is_empty() {
            let at = at.child("discoveryURL");
            errors.unique(&mut discovery_urls, &jwt.issuer.discovery_url, &at);
        }
    }
    if let Some(anonymous) = &config.anonymous
        && !anonymous.enabled
        && !anonymous.conditions.is_empty()
    {
        let paths: Vec<_> = anonymous
            .conditions
            .iter()
            .map(|condition| &*condition.path)
            .collect();
        errors.0.push(FieldError::invalid(
            &Path::new("anonymous").child("conditions"),
            paths,
            "enabled should be set to true when conditions are defined",
        ));
    }
    match errors.0.is_empty() {
        true => Ok(mappings),
        false => Err(errors.0.message()),
    }
}

/// Collects errors. Its methods each validate, and if needed compile, one part of the
/// configuration.
struct ErrorList(FieldErrors);

impl ErrorList {
    fn invalid(&mut self, at: &Path, value: &str, why: &str) {
        self.0.push(FieldError::invalid(at, value, why));
    }

    fn required(&mut self, at: &Path, why: &str) {
        self.0.push(FieldError::required(at, why));
    }

    /// Reports a duplicate if `value` is already in `seen`. Returns whether it was new.
    fn unique<'a>(&mut self, seen: &mut HashSet<&'a str>, value: &'a str, at: &Path) -> bool {
        let new = seen.insert(value);
        if !new {
            self.0.push(FieldError::duplicate(at, value));
        }
        new
    }

    /// Compiles the CEL expression `code`, which may read `variable` and must have the type
    /// `result`.
    fn expression(
        &mut self,
        code: &str,
        variable: Variable,
        result: &str,
        at: &Path,
    ) -> Option<Expression> {
        let compiled = Expression::compile(code, variable, result);
        if let Err(why) = &compiled {
            self.invalid(at, code, why);
        }
        compiled.ok()
    }

    fn url(&mut self, text: &str, at: &Path) {
        let url = match url::Url::parse(text) {
            Ok(url) => url,
            Err(url::ParseError::RelativeUrlWithoutBase) => {
                return self.invalid(at, text, "URL scheme must be https");
            }
            Err(error) => return self.invalid(at, text, &error.to_string()),
        };
        let given = |part: Option<&str>| part.is_some_and(|part| !part.is_empty());
        let has_user = !url.username().is_empty() || url.password().is_some();
        for (wrong, why) in [
            (url.scheme() != "https", "URL scheme must be https"),
            (has_user, "URL must not contain a username or password"),
            (given(url.query()), "URL must not contain a query"),
            (given(url.fragment()), "URL must not contain a fragment"),
        ] {
            if wrong {
                self.invalid(at, text, why);
            }
        }
    }

    fn issuer(&mut self, issuer: &Issuer, disallowed: &[String], at: &Path) {
        let (url, discovery) = (&issuer.url, &issuer.discovery_url);
        if url.is_empty() {
            self.required(&at.child("url"), "");
        } else if disallowed.iter().any(|other| other == url) {
            let disallowed = disallowed.join(" ");
            let why = format!("URL must not overlap with disallowed issuers: [{disallowed}]");
            self.invalid(&at.child("url"), url, &why);
        } else {
            self.url(url, &at.child("url"));
        }
        if !discovery.is_empty() {
            let at = at.child("discoveryURL");
            if url.trim_end_matches('/') == discovery.trim_end_matches('/') {
                self.invalid(&at, discovery, "discoveryURL must be different from URL");
            }
            self.url(discovery, &at);
        }
        self.audiences(issuer, at);
        let pem = &issuer.certificate_authority;
        if !pem.is_empty() && certificate::parse_pem(pem).is_empty() {
            let why = "data does not contain any valid RSA or ECDSA certificates";
            self.invalid(&at.child("certificateAuthority"), "<omitted>", why);
        }
        self.egress_selector(issuer, at);
    }

    fn egress_selector(&mut self, issuer: &Issuer, at: &Path) {
        let why = match issuer.egress_selector_type.as_str() {
            "" => return,
            "controlplane" | "cluster" => "egress selectors are not supported",
            _ => "egress selector must be either controlplane or cluster",
        };
        let at = at.child("egressSelectorType");
        self.invalid(&at, &issuer.egress_selector_type, why);
    }

    fn audiences(&mut self, issuer: &Issuer, at: &Path) {
        let (list, mut seen) = (at.child("audiences"), HashSet::new());
        for (index, audience) in issuer.audiences.iter().enumerate() {
            if audience.is_empty() {
                self.required(&list.index(index), "");
            }
            self.unique(&mut seen, audience, &list.index(index));
        }
        let policy = issuer.audience_match_policy.as_str();
        let why = match (issuer.audiences.len(), policy) {
            (0, _) => return self.required(&list, &format!("at least one {list} is required")),
            (_, "MatchAny") | (1, "") => return,
            (1, _) => "audienceMatchPolicy must be empty or MatchAny for single audience",
            _ => "audienceMatchPolicy must be MatchAny for multiple audiences",
        };
        self.invalid(&at.child("audienceMatchPolicy"), policy, why);
    }

    fn mapping(&mut self, jwt: &Jwt, root: &Path) -> Mapping {
        let mut mapping = Mapping::default();
        let at = root.child("claimValidationRules");
        self.claim_rules(&jwt.claim_validation_rules, &mut mapping, &at);
        let (given, at) = (&jwt.claim_mappings, root.child("claimMappings"));
        if given.username.claim.is_empty() && given.username.expression.is_empty() {
            self.required(&at.child("username"), NEITHER);
        }
        mapping.username = self.source(&given.username, &at.child("username"));
        mapping.groups = self.source(&given.groups, &at.child("groups"));
        // A UID has no `prefix` field, so a claim gets the empty prefix.
        let uid = Prefixed {
            claim: given.uid.claim.clone(),
            prefix: given.uid.expression.is_empty().then(String::new),
            expression: given.uid.expression.clone(),
        };
        mapping.uid = self.source(&uid, &at.child("uid"));
        self.extra(&given.extra, &mut mapping, &at.child("extra"));
        self.require_verified_email(&mapping, &at);
        let at = root.child("userValidationRules");
        self.user_rules(&jwt.user_validation_rules, &mut mapping, &at);
        mapping
    }

    /// If the username's expression reads `claims.email`, some expression must read
    /// `claims.email_verified`.
    fn require_verified_email(&mut self, mapping: &Mapping, at: &Path) {
        let Source::Expression(username) = &mapping.username else {
            return;
        };
        let rules = mapping.claim_rules.iter().map(|(rule, _)| rule);
        let extra = mapping.extra.iter().map(|(_, value)| value);
        let mut expressions = rules.chain(extra).chain([username]);
        if username.selects("email")
            && !expressions.any(|expression| expression.selects("email_verified"))
        {
            let at = at.child("username").child("expression");
            self.invalid(&at, &username.source, UNVERIFIED_EMAIL);
        }
    }

    /// Compiles the source of a user attribute, which is either a claim with a prefix or an
    /// expression.
    fn source(&mut self, given: &Prefixed, at: &Path) -> Source {
        match (&*given.claim, &*given.expression, &given.prefix) {
            ("", "", _) => {}
            ("", code, prefix) => {
                if let Some(prefix) = prefix {
                    self.invalid(&at.child("prefix"), prefix, ONLY_WITH_CLAIM);
                }
                let at = at.child("expression");
                let compiled = self.expression(code, Variable::Claims, "dyn", &at);
                return compiled.map(Source::Expression).unwrap_or_default();
            }
            (name, "", Some(prefix)) => {
                return Source::Claim {
                    name: name.to_owned(),
                    prefix: prefix.clone(),
                };
            }
            (_, "", None) => self.required(
                &at.child("prefix"),
                "prefix is required when claim is set. It can be set to an empty string to disable prefixing",
            ),
            _ => self.invalid(at, "", BOTH),
        }
        Source::Unset
    }

    fn claim_rules(&mut self, rules: &[ClaimRule], mapping: &mut Mapping, at: &Path) {
        let (mut claims, mut expressions) = (HashSet::new(), HashSet::new());
        for (index, rule) in rules.iter().enumerate() {
            let (at, value) = (at.index(index), &rule.required_value);
            match (&*rule.claim, &*rule.expression) {
                ("", "") => self.required(&at, NEITHER),
                (claim, "") => {
                    if !rule.message.is_empty() {
                        let why = "may not be specified when claim is set";
                        self.invalid(&at.child("message"), &rule.message, why);
                    }
                    self.unique(&mut claims, claim, &at.child("claim"));
                    mapping.required.push((claim.to_owned(), value.clone()));
                }
                ("", code) => {
                    if !value.is_empty() {
                        self.invalid(&at.child("requiredValue"), value, ONLY_WITH_CLAIM);
                    }
                    let at = at.child("expression");
                    if !self.unique(&mut expressions, code, &at) {
                        continue;
                    }
                    if let Some(compiled) = self.expression(code, Variable::Claims, "bool", &at) {
                        mapping.claim_rules.push((compiled, rule.message.clone()));
                    }
                }
                (claim, _) => self.invalid(&at, claim, BOTH),
            }
        }
    }

    fn extra(&mut self, extra: &[Extra], mapping: &mut Mapping, at: &Path) {
        let mut keys = HashSet::new();
        for (index, given) in extra.iter().enumerate() {
            let (key, code, at) = (&given.key, &given.value_expression, at.index(index));
            self.extra_key(key, &at.child("key"));
            if !self.unique(&mut keys, key, &at.child("key")) {
                continue;
            }
            let at = at.child("valueExpression");
            if code.is_empty() {
                self.required(&at, "");
            } else if let Some(compiled) = self.expression(code, Variable::Claims, "dyn", &at) {
                mapping.extra.push((key.clone(), compiled));
            }
        }
    }

    fn extra_key(&mut self, key: &str, at: &Path) {
        let (domain, path) = key.split_once('/').unwrap_or_default();
        let in_path =
            |letter: char| letter.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(letter);
        if key.is_empty() {
            self.required(at, "");
        } else if domain.is_empty() || path.is_empty() {
            let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            self.invalid(at, key, why);
        } else if !path.chars().all(in_path) {
            self.invalid(at, path, "Invalid path");
        } else {
            for why in names::dns_subdomain(domain) {
                self.invalid(at, domain, &why);
            }
        }
        if key != key.to_lowercase() {
            self.invalid(at, key, "must be lowercase");
        }
        let domain = format!(".{domain}");
        if domain.ends_with(".k8s.io") || domain.ends_with(".kubernetes.io") {
            let why = "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use";
            self.invalid(at, key, why);
        }
    }

    fn user_rules(&mut self, rules: &[UserRule], mapping: &mut Mapping, at: &Path) {
        let mut seen = HashSet::new();
        for (index, rule) in rules.iter().enumerate() {
            let (code, at) = (&rule.expression, at.index(index).child("expression"));
            if code.is_empty() {
                self.required(&at, "");
                continue;
            }
            if !self.unique(&mut seen, code, &at) {
                continue;
            }
            if let Some(compiled) = self.expression(code, Variable::User, "bool", &at) {
                mapping.user_rules.push((compiled, rule.message.clone()));
            }
        }
    }
}
