//! Parses the setting `server-token` as a join token. The full form is `K10<CA hash>::ID:SECRET`,
//! and the short form is `ID:SECRET`. A bare secret without an ID is not handled here.

use crate::config::ServerConfig;
use anyhow::{Context as _, Result};
use caravel_auth::join::JoinToken;

/// Returns `server-token` unless it is a bare secret. An empty value is returned too, so that
/// parsing reports it.
pub(crate) fn with_id(config: &ServerConfig) -> Option<&str> {
    let given = config.server_token.as_deref()?;
    (given.is_empty() || given.starts_with("K10") || given.contains(':')).then_some(given)
}

/// Parses `server-token`. The short form `ID:SECRET` is completed with `ca_hash`.
pub(crate) fn parse(given: &str, ca_hash: &str) -> Result<JoinToken> {
    let full_token = match given.starts_with("K10") {
        true => given.to_owned(),
        false => format!("K10{ca_hash}::{given}"),
    };
    full_token
        .parse()
        .ok()
        .context("--server-token: expected ID:SECRET")
}

/// Parses `server-token` for callers that need only its ID and secret. A token in the short form
/// gets a placeholder as its CA hash.
pub(crate) fn configured(config: &ServerConfig) -> Option<JoinToken> {
    parse(config.server_token.as_ref()?, &"0".repeat(64)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ca_hash_is_optional() {
        let hash = "ab".repeat(32);
        let full_token = format!("K10{hash}::id:secret");
        for given in ["id:secret", full_token.as_str()] {
            assert_eq!(parse(given, &hash).unwrap().to_string(), full_token);
        }
        let error = parse("secret", &hash).unwrap_err();
        assert_eq!(error.to_string(), "--server-token: expected ID:SECRET");
    }
}
