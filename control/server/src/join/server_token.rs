//! Parses the setting `server-token` where it is a join token with an ID.

use crate::config::ServerConfig;
use anyhow::{Context as _, Result};
use caravel_auth::join::JoinToken;

/// `server-token`, unless it is only a chosen secret, which is not stored as a token.
pub(crate) fn with_id(config: &ServerConfig) -> Option<&str> {
    let given = config.token.as_deref()?;
    (given.is_empty() || given.starts_with("K10") || given.contains(':')).then_some(given)
}

/// Parses `server-token`. The short form `ID:SECRET` is completed with `ca_hash`.
pub(crate) fn chosen(given: &str, ca_hash: &str) -> Result<JoinToken> {
    let whole = match given.starts_with("K10") {
        true => given.to_owned(),
        false => format!("K10{ca_hash}::{given}"),
    };
    whole
        .parse()
        .ok()
        .context("--server-token: expected ID:SECRET")
}

/// The ID and the secret of `server-token`, with a placeholder for a missing CA hash.
pub(crate) fn configured(config: &ServerConfig) -> Option<JoinToken> {
    chosen(config.token.as_ref()?, &"0".repeat(64)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_administrator_may_leave_out_the_clusters_hash() {
        let hash = "ab".repeat(32);
        let whole = format!("K10{hash}::id:secret");
        for given in ["id:secret", whole.as_str()] {
            assert_eq!(chosen(given, &hash).unwrap().to_string(), whole);
        }
        let error = chosen("secret", &hash).unwrap_err();
        assert_eq!(error.to_string(), "--server-token: expected ID:SECRET");
    }
}
