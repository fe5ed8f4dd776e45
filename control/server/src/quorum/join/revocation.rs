//! Revokes a machine's access to the cluster (ADR 74). This stores a revocation record, and deletes
//! the machine's Node, every join token and bootstrap token, and every chosen secret.
//!
//! A *chosen secret* is a join password that the administrator picked. All these credentials are
//! deleted because the machine may know any of them, and could use it to join again. The record
//! holds a new UID for the node name, and that node's certificates are refused unless they have
//! this UID.
//!
//! The deletions bypass finalizers and webhooks, since the machine may control both.

use super::secret_records;
use caravel_api::{Encoded, KeyRange, Kind as _, generate, names};
use caravel_auth::bootstrap_token::{self, BootstrapToken};
use caravel_auth::join::{self, JoinToken, SECRET_NAMESPACE, Scope, StoredToken, secret_name};
use caravel_auth::revocation::{PREFIX, key};
use caravel_peers::membership::Membership;
use caravel_peers::roster;
use caravel_rpc::cluster::v1::{RevokeNodeRequest, RevokeNodeResponse};
use caravel_store::{Change, Entry, Expect, MAX_CHANGES, Replica, Snapshot, Target, Txn};
use k8s_openapi::api::core::v1::{Node, Secret};
use serde::Deserialize;
use serde_json::json;
use tonic::Status;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// The hashes of the revoked `server-token` settings and chosen secrets. The secrets stay in
    /// the servers' configuration files, so without this list a server would accept them again at
    /// its next start.
    static_tokens: Vec<StoredToken>,
}

fn static_tokens(entry: &Entry) -> Vec<StoredToken> {
    let record: Record = serde_json::from_slice(&entry.json).unwrap_or_default();
    record.static_tokens
}

/// Whether this `server-token` or chosen secret was in use when a machine was revoked.
pub(crate) fn is_revoked(snapshot: &Snapshot, token: &JoinToken) -> bool {
    let records = snapshot.list(&KeyRange::prefix(PREFIX));
    let mut revoked = records.flat_map(|entry| static_tokens(entry));
    // Compare with the hash. The current time is given as 0, so that expiry is ignored.
    revoked.any(|stored| stored.admits(&token.secret, 0))
}

/// Revokes the machine that `request` names. `own_token` is this server's `server-token`.
pub(crate) async fn revoke(
    membership: &Membership,
    request: &RevokeNodeRequest,
    own_token: Option<&JoinToken>,
) -> Result<RevokeNodeResponse, Status> {
    let unreachable = check_servers(membership).await?;
    let store = membership.store();
    let snapshot = store.fresh_snapshot().await;
    let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
    let (txns, mut response) = caravel_host::blocking(|| plan(&snapshot, request, own_token))?;
    for txn in txns {
        let committed = store.commit(txn).await;
        committed.map_err(|error| Status::aborted(format!("{error}; run the command again")))?;
    }
    tracing::info!(node = request.name, "revoked a machine and all join tokens");
    response.warnings.extend(unreachable);
    Ok(response)
}

/// Fails if a server runs a release that ignores revocations. An unreachable server yields only a
/// warning, because an outage must not prevent the revocation of a stolen machine.
async fn check_servers(membership: &Membership) -> Result<Vec<String>, Status> {
    let store = membership.store();
    let mut warnings = Vec::new();
    for Replica { id, address, .. } in store.members().list() {
        if id == store.identity().node {
            continue;
        }
        let target = Target { id, address };
        match membership.transport().observe(&target).await {
            Ok(seen) if seen.checks_revocations => {}
            Ok(_) => {
                return Err(Status::failed_precondition(format!(
                    "server {id} runs a release that cannot revoke a machine: upgrade it first"
                )));
            }
            Err(_) => warnings.push(format!(
                "server {id} is unreachable. If it runs release 0.4.0 or earlier, upgrade it before it returns, or it will accept the machine"
            )),
        }
    }
    Ok(warnings)
}

/// Returns the transactions that revoke the machine, in the order in which to commit them, and the
/// response.
fn plan(
    snapshot: &Snapshot,
    request: &RevokeNodeRequest,
    own_token: Option<&JoinToken>,
) -> Result<(Vec<Txn>, RevokeNodeResponse), Status> {
    let name = &request.name;
    if let Some(fault) = names::dns_subdomain(name).first() {
        return Err(Status::invalid_argument(format!(
            "node name {name:?}: {fault}"
        )));
    }
    let was_server = was_server(snapshot, name)?;
    let node = Node::resource_type().key("", name);
    let earlier_record = snapshot.entry(&key(name));
    let is_known = was_server || earlier_record.is_some() || snapshot.entry(&node).is_some();
    if !is_known && !request.force {
        return Err(Status::not_found(format!(
            "there is no node {name:?}: check the name, and add --force if its Node was deleted"
        )));
    }

    let secrets = snapshot.all::<Secret>(Some(SECRET_NAMESPACE)).flatten();
    let mut tokens = Vec::from_iter(secrets.filter_map(|secret| StoredToken::from_secret(&secret)));
    // `join_tokens` gets the IDs of all tokens, which are deleted. `tokens` then keeps only those
    // that the record must remember. These come from a `server-token` setting, the only source of
    // `Scope::Any`.
    tokens.sort_by_key(|token| token.scope == Scope::Any);
    let mut join_tokens = Vec::from_iter(tokens.iter().map(|token| token.id.clone()));
    tokens.retain(|token| token.scope == Scope::Any);
    // Add this server's `server-token` from its configuration, since its Secret may have been
    // deleted.
    let own_token = own_token.filter(|token| !is_revoked(snapshot, token));
    tokens.extend(own_token.map(|token| join::store(token, Scope::Any, None, "")));
    let (chosen_keys, chosen): (Vec<_>, Vec<_>) = secret_records::all(snapshot).into_iter().unzip();
    tokens.extend(chosen);
    let mut warnings = Vec::new();
    if !tokens.is_empty() {
        warnings.push(
            "server-token, agent-token and a chosen token no longer admit machines: change or remove them on every server"
                .to_owned(),
        );
    }
    if was_server {
        warnings.push(format!(
            "{name} was a server, so it has an administrator's certificate and all of the cluster's keys: rotate them, as \"After a leak\" in docs/operate/certificates.md describes"
        ));
    }

    tokens.extend(earlier_record.iter().flat_map(|entry| static_tokens(entry)));
    let record =
        json!({"metadata": {"name": name, "uid": generate::uuid()}, "staticTokens": tokens});
    let record = Change::Put {
        key: key(name),
        expect: earlier_record.map_or(Expect::Absent, |entry| Expect::At(entry.revision)),
        object: Encoded::new(record.to_string())
            .map_err(|error| Status::internal(error.to_string()))?,
    };
    let mut secret_names = Vec::from_iter(join_tokens.iter().map(|id| secret_name(id)));
    let secrets = snapshot.all::<Secret>(Some(SECRET_NAMESPACE)).flatten();
    for token in secrets.filter_map(|secret| BootstrapToken::from_secret(&secret)) {
        secret_names.push(bootstrap_token::secret_name(&token.id));
        join_tokens.push(token.id);
    }
    let secret = |name: &String| Secret::resource_type().key(SECRET_NAMESPACE, name);
    let deleted = secret_names.iter().map(secret).chain([node]);
    let delete = |key| Change::Delete {
        key,
        expect: Expect::Any,
    };
    // If the changes need several transactions, the revocation record is in the last. Otherwise the
    // machine could use a remaining token to get a certificate with the new UID. The chosen secrets
    // are deleted in that last transaction too, so that their hashes move into the record
    // atomically.
    let deletions = deleted.chain(chosen_keys).map(delete);
    let changes = Vec::from_iter(deletions.chain([record]));
    let batches = changes.rchunks(MAX_CHANGES).rev();
    let txns = batches.map(|batch| Txn::new().with_all(batch.iter().cloned()));
    Ok((
        txns.collect(),
        RevokeNodeResponse {
            join_tokens,
            warnings,
        },
    ))
}

/// Whether the machine was once a server. Fails if it still is, because a member receives every write and can undo a
/// revocation.
fn was_server(snapshot: &Snapshot, name: &str) -> Result<bool, Status> {
    let mut servers = roster::all(snapshot).map_err(|error| Status::internal(error.to_string()))?;
    servers.retain(|server| server.name == name);
    // A server's `incarnation` is 0 until it has a data directory.
    if servers
        .iter()
        .any(|server| !server.removed && server.incarnation != 0)
    {
        return Err(Status::failed_precondition(format!(
            "{name} is a server: run `caravel member remove {name}` first"
        )));
    }
    Ok(!servers.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_apiserver::revocation::machine_uid;
    use caravel_peers::Member;
    use caravel_store::Store;
    use tonic::Code;

    fn request(name: &str, force: bool) -> RevokeNodeRequest {
        let name = name.to_owned();
        RevokeNodeRequest { name, force }
    }

    fn token(id: &str) -> JoinToken {
        JoinToken {
            ca_hash: String::new(),
            id: id.into(),
            secret: format!("secret-{id}"),
        }
    }

    #[tokio::test]
    async fn an_unknown_node_or_a_current_server_cannot_be_revoked() {
        let store = Store::memory().await.unwrap();
        for (id, name, removed) in [(1, "member", false), (2, "removed", true)] {
            let member = Member {
                id,
                name: name.into(),
                incarnation: id,
                removed,
                ..Member::default()
            };
            roster::write(&store, &member).await.unwrap();
        }
        // The last column is the expected number of warnings, or the error code.
        for (name, force, warnings) in [
            ("typo", false, Err(Code::NotFound)),
            ("deleted", true, Ok(0)),
            ("a/b", true, Err(Code::InvalidArgument)),
            ("member", true, Err(Code::FailedPrecondition)),
            ("removed", false, Ok(1)),
        ] {
            let planned = plan(&store.snapshot(), &request(name, force), None);
            let found = planned.map(|(_, response)| response.warnings.len());
            assert_eq!(found.map_err(|status| status.code()), warnings, "{name}");
        }
    }

    #[tokio::test]
    async fn static_tokens_stay_revoked_when_a_revocation_is_repeated() {
        let store = Store::memory().await.unwrap();
        let ordinary = (0..MAX_CHANGES).map(|id| (id.to_string(), Scope::Node));
        for (id, scope) in ordinary.chain([("stored".into(), Scope::Any)]) {
            let secret = join::store(&token(&id), scope, None, "").to_secret();
            let secret = Encoded::new(caravel_codec::to_vec(&secret.unwrap())).unwrap();
            let key = Secret::resource_type().key(SECRET_NAMESPACE, &secret_name(&id));
            store.commit(Txn::create(key, secret)).await.unwrap();
        }
        for deleted in [MAX_CHANGES + 1, 0] {
            let before = store.snapshot();
            let (txns, response) = plan(&before, &request("a", true), Some(&token("own"))).unwrap();
            assert_eq!(response.join_tokens.len(), deleted);
            for txn in txns {
                store.commit(txn).await.unwrap();
            }
            let after = store.snapshot();
            assert_ne!(machine_uid(&before, "a"), machine_uid(&after, "a"));
            let revoked = ["stored", "own", "new"].map(|id| is_revoked(&after, &token(id)));
            assert_eq!(revoked, [true, true, false]);
        }
    }

    #[tokio::test]
    async fn a_revocation_deletes_the_chosen_secrets_and_remembers_their_hashes() {
        let store = Store::memory().await.unwrap();
        let chosen = JoinToken::from_setting("for nodes").unwrap();
        let stored = join::store(&chosen, Scope::Node, None, "");
        secret_records::add(&store, &stored).await.unwrap();
        let (txns, response) = plan(&store.snapshot(), &request("a", true), None).unwrap();
        for txn in txns {
            store.commit(txn).await.unwrap();
        }
        assert_eq!(response.warnings.len(), 1);
        assert!(secret_records::all(&store.snapshot()).is_empty());
        assert!(is_revoked(&store.snapshot(), &chosen));
    }

    #[test]
    fn a_stored_revocation_is_read() {
        let stored = include_str!("../../../../../tests/upgrade/formats/revocation.json");
        let key = caravel_api::Key::from("/registry/caravel/revocations/a");
        let snapshot = Snapshot::detached([(key, Encoded::new(stored.trim().to_owned()).unwrap())]);
        let uid = machine_uid(&snapshot, "a").unwrap();
        assert_eq!(uid, "0f0e0d0c-1111-4222-8333-444444444444");
        assert!(is_revoked(&snapshot, &token("static")));
    }

    #[tokio::test]
    async fn a_revocation_deletes_bootstrap_tokens() {
        let store = Store::memory().await.unwrap();
        let (_, secret) = bootstrap_token::create(None, "");
        let name = secret.metadata.name.as_deref().unwrap();
        let key = Secret::resource_type().key(SECRET_NAMESPACE, name);
        let encoded = Encoded::new(caravel_codec::to_vec(&secret)).unwrap();
        store
            .commit(Txn::create(key.clone(), encoded))
            .await
            .unwrap();
        let (txns, _) = plan(&store.snapshot(), &request("a", true), None).unwrap();
        for txn in txns {
            store.commit(txn).await.unwrap();
        }
        assert!(store.snapshot().entry(&key).is_none());
    }
}
