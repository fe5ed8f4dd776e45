//! The join token that lies beside this machine's keys: for the first nodes of a new cluster, and for the node of `caravel up`.
//!
//! It is good for a day, as kubeadm's: a start that finds it old revokes it and makes another. Like every token it is kept hashed by the
//! cluster; in plain it never lies in the data directory, whose copies go further than the keys.

use crate::bootstrap::ensure;
use crate::config::ServerConfig;
use crate::enrollment::Enrollment;
use crate::join::revocation;
use crate::kubeconfig;
use anyhow::{Context, Result};
use caravel_api::{Kind as _, ObjectName, time};
use caravel_apiserver::{ApiServer, DeleteOptions, Internal};
use caravel_auth::UserInfo;
use caravel_auth::join::{self, JoinToken, SECRET_NAMESPACE, Scope, StoredToken, secret_name};
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::Secret;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

/// A token that ends within this many seconds is replaced: whoever reads it now needs a while.
const SPARE: u64 = 3600;

/// Makes the token lie there, and no other: the administrator's own, else one made here where somebody will look for it.
pub(crate) async fn keep(api: &Arc<ApiServer>, config: &ServerConfig) -> Result<()> {
    let tokens = Tokens {
        verbs: api
            .internal(UserInfo::apiserver(), None)
            .manager("kube-apiserver"),
        snapshot: api.store().fresh_snapshot().await?,
    };
    let path = config.node_token_path();
    // Earlier releases kept one here that never ended.
    tokens.forget(&config.data_dir.join("node-token")).await?;
    if configured(config).is_some_and(|token| revocation::covers(&tokens.snapshot, &token)) {
        tracing::warn!(
            "server-token is ignored, since a revoked machine may know it: change it or remove it"
        );
    } else if let Some(given) = &config.token {
        let token = chosen(given, &api.ca_hash())?;
        if read(&path)?.as_ref() != Some(&token) {
            tokens.forget(&path).await?;
        }
        tokens.take(&token).await?;
        return write(&path, &token);
    }
    let founder = Enrollment::load(&config.etc_dir)?.is_none_or(|place| place.founder);
    if !founder && !config.node_beside {
        return tokens.forget(&path).await;
    }
    let now = time::now().as_second().unsigned_abs();
    if let Some(token) = read(&path)?
        && is_good(tokens.stored(&token).as_ref(), &token, now)
    {
        // A restore may have brought another CA.
        return pin(&path, api.ca_hash());
    }
    tokens.forget(&path).await?;
    let (expires, why) = (now + join::TTL_HOURS * 3600, "made at a server's start");
    let (token, stored) = join::create(&api.ca_hash(), Scope::Node, Some(expires), why);
    tokens.add(&stored).await?;
    write(&path, &token)
}

/// Makes the token in the file name the CA with this hash, after a rotation.
pub(crate) fn pin(path: &Path, ca_hash: String) -> Result<()> {
    match read(path)? {
        Some(token) if token.ca_hash != ca_hash => write(path, &JoinToken { ca_hash, ..token }),
        _ => Ok(()),
    }
}

/// Whether a token of ours can be used for some time yet, and not for ever.
fn is_good(stored: Option<&StoredToken>, token: &JoinToken, now: u64) -> bool {
    stored.is_some_and(|stored| {
        is_ours(stored, token)
            && stored.expires.is_some()
            && stored.admits(&token.secret, now + SPARE)
    })
}

/// Made by a server: the administrator's own serves for more than nodes.
fn is_ours(stored: &StoredToken, token: &JoinToken) -> bool {
    stored.scope == Scope::Node && stored.admits(&token.secret, 0)
}

/// The token that the administrator chose, whole: `ID:SECRET` may do.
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

/// The tokens that the cluster knows.
struct Tokens {
    verbs: Internal,
    snapshot: Snapshot,
}

impl Tokens {
    fn stored(&self, token: &JoinToken) -> Option<StoredToken> {
        let name = ObjectName::new(SECRET_NAMESPACE, secret_name(&token.id));
        let secret = self.snapshot.get::<Secret>(&name).ok().flatten()?;
        StoredToken::from_secret(&secret)
    }

    async fn add(&self, stored: &StoredToken) -> Result<()> {
        let secret = caravel_codec::to_value(&stored.to_secret()?);
        ensure(&self.verbs, "", "secrets", SECRET_NAMESPACE, secret).await
    }

    async fn revoke(&self, token: &JoinToken) -> Result<()> {
        let (name, options) = (secret_name(&token.id), DeleteOptions::default());
        let gone = self
            .verbs
            .delete(Secret::resource_type(), SECRET_NAMESPACE, &name, &options);
        match gone.await {
            Err(error) if error.code != 404 => {
                Err(error).with_context(|| format!("revoke the join token {}", token.id))
            }
            _ => Ok(()),
        }
    }

    /// Makes the cluster take the administrator's token: for nodes and servers, until it is revoked.
    async fn take(&self, token: &JoinToken) -> Result<()> {
        match self.stored(token) {
            Some(stored)
                if stored.scope == Scope::Any && stored.admits(&token.secret, u64::MAX) =>
            {
                return Ok(());
            }
            // The same name, and another secret or purpose.
            Some(_) => self.revoke(token).await?,
            None => {}
        }
        let stored = join::store(token, Scope::Any, None, "the administrator's token");
        self.add(&stored).await
    }

    /// Takes a file away, and with it the token in it if a server made that.
    async fn forget(&self, path: &Path) -> Result<()> {
        if let Some(token) = read(path)?
            && self
                .stored(&token)
                .is_some_and(|stored| is_ours(&stored, &token))
        {
            self.revoke(&token).await?;
        }
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("remove the old join token {}", path.display()))
            }
            _ => Ok(()),
        }
    }
}

/// The token in a file; none where there is no file, or something else in it.
fn read(path: &Path) -> Result<Option<JoinToken>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text.parse().ok()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read the join token {}", path.display())),
    }
}

fn write(path: &Path, token: &JoinToken) -> Result<()> {
    kubeconfig::private(path, &format!("{token}\n"))
        .with_context(|| format!("write the join token {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_kept_while_it_is_good() {
        let now = 1_000_000;
        let day = now + join::TTL_HOURS * 3600;
        for (name, scope, expires, good) in [
            ("new", Scope::Node, Some(day), true),
            ("about to end", Scope::Node, Some(now + SPARE), false),
            ("ended", Scope::Node, Some(now), false),
            (
                "of a release whose tokens never ended",
                Scope::Node,
                None,
                false,
            ),
            (
                "an administrator's, who took it back",
                Scope::Any,
                None,
                false,
            ),
        ] {
            let (token, stored) = join::create("hash", scope, expires, "");
            assert_eq!(is_good(Some(&stored), &token, now), good, "{name}");
            let (other, _) = join::create("hash", scope, expires, "");
            assert!(!is_good(Some(&stored), &other, now), "{name}, another's");
            assert!(!is_good(None, &token, now), "{name}, revoked");
        }
    }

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
