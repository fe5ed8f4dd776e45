//! Maps the claims of a verified OIDC token to a user, and applies the validation rules for claims
//! and users. It does no I/O.
//!
//! Upstream: apiserver/plugin/pkg/authenticator/token/oidc (`AuthenticateToken`).

use super::expression::Expression;
use caravel_auth::UserInfo;
use caravel_auth::user::AUTHENTICATED;
use caravel_cel::{Budget, Value};
use serde_json::{Value as Json, json};

const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// The start of the names of the cluster's own users and groups, to which it grants permissions.
const RESERVED_PREFIX: &str = "system:";
const NOT_STRINGS_ERROR: &str = "expression must return a string or a list of strings";

/// Where one attribute of the user comes from.
#[derive(Debug, Default)]
pub(crate) enum Source {
    #[default]
    Unset,
    Claim {
        name: String,
        prefix: String,
    },
    Expression(Expression),
}

/// A CEL expression that must be true, and the error message for when it is false.
pub(crate) type Rule = (Expression, String);

#[derive(Debug, Default)]
pub(crate) struct Mapping {
    pub username: Source,
    pub groups: Source,
    pub uid: Source,
    pub extra: Vec<(String, Expression)>,
    /// The name and value of each claim that a token must have.
    pub required: Vec<(String, String)>,
    pub claim_rules: Vec<Rule>,
    pub user_rules: Vec<Rule>,
}

impl Mapping {
    pub(crate) fn user(&self, claims: &Json) -> Result<UserInfo, String> {
        // All CEL expressions for one token share this cost limit.
        let budget = &mut Budget::default();
        let mut user = UserInfo {
            name: self.username(claims, budget)?,
            groups: self.groups(claims, budget)?,
            uid: string_attribute(&self.uid, "uid", claims, budget)?,
            ..UserInfo::default()
        };
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra
                .insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, expression) in &self.extra {
            let values = expression.evaluate(claims, budget).and_then(strings);
            let values = values
                .map_err(|why| format!("error evaluating extra claim expression: {key}: {why}"))?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }
        for (name, wanted) in &self.required {
            match claims.get(name) {
                None => return Err(format!("required claim {name} not present in ID token")),
                Some(found) if found.as_str() == Some(wanted) => {}
                Some(found) => {
                    return Err(format!(
                        "required claim {name} value does not match. Got = {found}, want = {wanted:?}"
                    ));
                }
            }
        }
        check(&self.claim_rules, claims, budget)
            .map_err(|why| format!("error evaluating claim validation expression: {why}"))?;
        let mapped = json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        check(&self.user_rules, &mapped, budget)
            .map_err(|why| format!("error evaluating user info validation rule: {why}"))?;
        // Whoever can choose a name at the provider must not get the permissions of such a name.
        if user.name.starts_with(RESERVED_PREFIX) {
            return Err(format!(
                "the username {:?} is reserved for the cluster",
                user.name
            ));
        }
        user.groups
            .retain(|group| !group.starts_with(RESERVED_PREFIX));
        user.groups.push(AUTHENTICATED.to_owned());
        Ok(user)
    }

    fn username(&self, claims: &Json, budget: &mut Budget) -> Result<String, String> {
        let name = string_attribute(&self.username, "username", claims, budget)?;
        let Source::Claim {
            name: claim,
            prefix,
        } = &self.username
        else {
            return match name.is_empty() {
                true => Err("empty username via CEL expression is not allowed".to_owned()),
                false => Ok(name),
            };
        };
        if name.is_empty() {
            return Err(format!("parse username claim {claim:?}: it is empty"));
        }
        if claim != "email" {
            return Ok(format!("{prefix}{name}"));
        }
        match claims.get("email_verified") {
            None | Some(Json::Bool(true)) => Ok(format!("{prefix}{name}")),
            Some(Json::Bool(false) | Json::Null) => Err("email not verified".to_owned()),
            Some(_) => Err("parse 'email_verified' claim: not a boolean".to_owned()),
        }
    }

    fn groups(&self, claims: &Json, budget: &mut Budget) -> Result<Vec<String>, String> {
        let (name, prefix) = match &self.groups {
            Source::Unset => return Ok(Vec::new()),
            Source::Claim { name, prefix } => (name, prefix),
            Source::Expression(expression) => {
                let groups = expression.evaluate(claims, budget).and_then(strings);
                return groups
                    .map_err(|why| format!("error evaluating group claim expression: {why}"));
            }
        };
        let groups = match claims.get(name) {
            // A distributed claim (OIDC Core, 5.6.2) must be fetched from another server, which is
            // not supported. The token is refused, because a user without groups would evade rules
            // that exclude a group.
            None if claims["_claim_names"].get(name).is_some() => {
                return Err(format!(
                    "could not expand distributed claims: {name:?} is a distributed claim, which is not supported"
                ));
            }
            None | Some(Json::Null) => &[],
            Some(Json::Array(groups)) => groups.as_slice(),
            Some(one) => std::slice::from_ref(one),
        };
        let prefixed = |group: &Json| Some(format!("{prefix}{}", group.as_str()?));
        let groups: Option<_> = groups.iter().map(prefixed).collect();
        groups.ok_or_else(|| {
            format!("parse groups claim {name:?}: not a string or a list of strings")
        })
    }
}

/// Reads one string attribute of the user from `source`. `what` names the attribute in errors.
fn string_attribute(
    source: &Source,
    what: &str,
    claims: &Json,
    budget: &mut Budget,
) -> Result<String, String> {
    match source {
        Source::Unset => Ok(String::new()),
        Source::Claim { name, .. } => match claims.get(name) {
            Some(Json::String(text)) => Ok(text.clone()),
            Some(_) => Err(format!("parse {what} claim {name:?}: not a string")),
            None => Err(format!("parse {what} claim {name:?}: claim not present")),
        },
        Source::Expression(expression) => {
            let text = expression
                .evaluate(claims, budget)
                .and_then(|value| match value {
                    Value::Text(text) => Ok(text.to_string()),
                    _ => Err(format!("{what} claim expression must return a string")),
                });
            text.map_err(|why| format!("error evaluating {what} claim expression: {why}"))
        }
    }
}

/// Converts an expression's result (a string, a list of strings or null) to a list, and drops empty
/// strings.
fn strings(value: Value) -> Result<Vec<String>, String> {
    let items = match &value {
        Value::Null => &[],
        Value::List(items, _) => items.as_slice(),
        one => std::slice::from_ref(one),
    };
    let texts = items.iter().filter_map(|item| match item {
        Value::Text(text) if text.is_empty() => None,
        Value::Text(text) => Some(Ok(text.to_string())),
        _ => Some(Err(NOT_STRINGS_ERROR.to_owned())),
    });
    texts.collect()
}

fn check(rules: &[Rule], input: &Json, budget: &mut Budget) -> Result<(), String> {
    let mut rules = rules.iter();
    rules.try_for_each(|(rule, message)| match rule.evaluate(input, budget)? {
        Value::Bool(true) => Ok(()),
        Value::Bool(false) => Err(format!(
            "validation expression '{}' failed: {message}",
            rule.source
        )),
        _ => Err("validation expression must return a boolean".to_owned()),
    })
}
