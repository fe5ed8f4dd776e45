//! `caravel token`: manages two kinds of tokens, Caravel's own join tokens and kubeadm's bootstrap
//! tokens. The cluster stores both in Secrets, and a join token only as a hash.

mod kubeadm;

use crate::cli::{AdminArgs, TokenCommand, TokenRole};
use anyhow::{Context as _, bail, ensure};
use caravel_auth::bootstrap_token::{self, BootstrapToken};
use caravel_auth::join::{
    self, MAX_DESCRIPTION_BYTES, SECRET_NAMESPACE, SECRET_TYPE, Scope, StoredToken,
};
use caravel_client::Api;
use caravel_client::{Kubeconfig, connect, grpc};
use caravel_diagnostics::plain::plain;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PostParams};
use std::time::{Duration, SystemTime};

/// The request timeout. It leaves time for a leader election, which takes a second or two.
const TIMEOUT: Duration = Duration::from_secs(20);

pub async fn run(command: TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create {
            admin,
            role,
            ttl_hours: ttl,
            description,
            kubeadm,
        } => {
            if kubeadm {
                let command = Box::pin(kubeadm::join_command(&admin, ttl, &description));
                println!("{}", command.await?);
                return Ok(());
            }
            let scope = match role {
                TokenRole::Node => Scope::Node,
                TokenRole::Server => Scope::Server,
            };
            println!(
                "{}",
                create_join_token(&admin, scope, ttl, &description).await?
            );
        }
        TokenCommand::List { admin } => {
            let (_, secrets) = admin_api(&admin).await?;
            let mut all = Vec::new();
            for kind in [SECRET_TYPE, bootstrap_token::SECRET_TYPE] {
                let params = ListParams::default().fields(&format!("type={kind}"));
                let list = with_timeout(secrets.list(&params)).await?;
                all.extend(list.context("list join tokens")?.items);
            }
            println!("{:<14} {:<7} {:<20} DESCRIPTION", "ID", "ROLE", "EXPIRES");
            let now = now_seconds();
            for line in all.iter().filter_map(|secret| row(secret, now)) {
                println!("{line}");
            }
        }
        TokenCommand::Delete { admin, id } => {
            // Like kubeadm, accept a whole bootstrap token in place of its ID.
            let id = bootstrap_token::parse(&id).map_or(id.as_str(), |(id, _)| id);
            let (_, secrets) = admin_api(&admin).await?;
            let params = DeleteParams::default();
            let mut deleted = with_timeout(secrets.delete(&join::secret_name(id), &params)).await?;
            if matches!(&deleted, Err(kube::Error::Api(status)) if status.code == 404) {
                let name = bootstrap_token::secret_name(id);
                deleted = with_timeout(secrets.delete(&name, &params)).await?;
            }
            match deleted {
                Err(kube::Error::Api(status)) if status.code == 404 => {
                    bail!("there is no join token {id:?}; `caravel token list` shows them")
                }
                done => done.with_context(|| format!("revoke the join token {id:?}"))?,
            }
            println!("revoked the join token {id}");
        }
    }
    Ok(())
}

/// The line of `caravel token list` for a Secret that holds a token.
fn row(secret: &Secret, now: u64) -> Option<String> {
    let lifetime = |expires: Option<u64>| match expires.map(|at| at.saturating_sub(now)) {
        None => "never".to_owned(),
        Some(0) => "expired".to_owned(),
        Some(seconds @ 1..60) => format!("in {seconds} s"),
        Some(seconds) => format!("in {} min", seconds / 60),
    };
    let (id, role, expires, description) = if let Some(token) = StoredToken::from_secret(secret) {
        let role = token.scope.to_string();
        (token.id, role, lifetime(token.expires), token.description)
    } else {
        let token = BootstrapToken::from_secret(secret)?;
        let expires = if token.is_enabled {
            lifetime(token.expires.map(|at| at.as_second().max(0).unsigned_abs()))
        } else {
            "disabled".to_owned()
        };
        (token.id, "kubeadm".to_owned(), expires, token.description)
    };
    Some(format!(
        "{id:<14} {role:<7} {expires:<20} {}",
        plain(&description)
    ))
}

fn check_description(description: &str) -> anyhow::Result<()> {
    ensure!(
        description.len() <= MAX_DESCRIPTION_BYTES,
        "--description has {} bytes, at most {MAX_DESCRIPTION_BYTES} are kept",
        description.len()
    );
    Ok(())
}

/// Awaits an API request. A timeout, or a 503 from a server without a quorum, becomes an error that
/// points to `caravel doctor`.
async fn with_timeout<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> anyhow::Result<kube::Result<T>> {
    match tokio::time::timeout(TIMEOUT, request).await {
        Ok(Err(kube::Error::Api(status))) if status.code == 503 => {
            bail!("{}; run `caravel doctor` for details", status.message)
        }
        Ok(done) => Ok(done),
        Err(_) => bail!(
            "no server responded within {} s; run `caravel doctor` for details",
            TIMEOUT.as_secs()
        ),
    }
}

/// Creates a join token in the cluster that `admin` selects. With a `ttl` of zero, the token never
/// expires.
pub async fn create_join_token(
    admin: &AdminArgs,
    scope: Scope,
    ttl: std::time::Duration,
    description: &str,
) -> anyhow::Result<String> {
    check_description(description)?;
    let (kubeconfig, secrets) = admin_api(admin).await?;
    let expires = (!ttl.is_zero()).then(|| now_seconds() + ttl.as_secs());
    let hash = caravel_auth::certificate::hash_of_first(&kubeconfig.ca)
        .context("the kubeconfig holds no CA certificate")?;
    let (token, stored) = join::create(&hash, scope, expires, description);
    let secret = stored.to_secret()?;
    with_timeout(secrets.create(&PostParams::default(), &secret))
        .await?
        .context("store the join token")?;
    Ok(token.to_string())
}

pub async fn admin_api(admin: &AdminArgs) -> anyhow::Result<(Kubeconfig, Api<Secret>)> {
    let (kubeconfig, client) = admin_client(admin).await?;
    Ok((kubeconfig, Api::namespaced(client, SECRET_NAMESPACE)))
}

async fn admin_client(admin: &AdminArgs) -> anyhow::Result<(Kubeconfig, kube::Client)> {
    let kubeconfig = crate::commands::access::kubeconfig::load::context(admin)?;
    let config = kubeconfig.config();
    // `answering` returns the URL of the first server that responds.
    let client = connect::client(&config, &grpc::answering(&config).await?)?;
    Ok((kubeconfig, client))
}

fn now_seconds() -> u64 {
    caravel_host::clock::machine()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_listed_as_expired_from_the_second_that_it_is_refused() {
        for (expires, expected) in [
            (None, " never "),
            (Some(1), " expired "),
            (Some(1000), " expired "),
            (Some(1001), " in 1 s "),
            (Some(1060), " in 1 min "),
        ] {
            let (_, stored) = join::create("hash", Scope::Node, expires, "");
            let line = row(&stored.to_secret().unwrap(), 1000).unwrap();
            assert!(line.contains(expected), "{line}");
        }
    }
}
