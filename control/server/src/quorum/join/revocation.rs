//! Revokes a machine's access to the cluster (ADR 74). A revocation does two things:
//!
//! 1. It deletes the machine's Node, and every credential with which the machine could join again.
//! 2. It stores a revocation record with a new UID for the node name. Only certificates that are
//!    issued afterwards have this UID, and all others for that name are refused.
//!
//! ```text
//! credential        comes from                                  is stored in        static
//! join token        `caravel token create`, or a start          a Secret            no
//! join token        the setting server-token                    a Secret            yes
//! bootstrap token   upstream's TLS bootstrapping                a Secret            no
//! chosen secret     a password in agent-token, server-token     `secret_records`    yes
//!                   or token
//! ```
//!
//! A *static* credential stays in a server's configuration, from which the server would store it
//! again at its next start. To prevent that, the revocation record keeps its hash.
//!
//! The deletions bypass finalizers and webhooks, since the machine may control both.

use super::secret_records;
use caravel_api::{Encoded, Key, KeyRange, Kind as _, generate, names};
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

/// Revokes the machine that `request` names. `own_server_token` is from the configuration.
pub(crate) async fn revoke(
    membership: &Membership,
    request: &RevokeNodeRequest,
    own_server_token: Option<&JoinToken>,
) -> Result<RevokeNodeResponse, Status> {
    let server_warnings = check_servers_can_revoke(membership).await?;
    let store = membership.store();
    let snapshot = store.fresh_snapshot().await;
    let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
    let (txns, mut response) =
        caravel_host::blocking(|| plan(&snapshot, request, own_server_token))?;
    for txn in txns {
        let committed = store.commit(txn).await;
        committed.map_err(|error| Status::aborted(format!("{error}; run the command again")))?;
    }
    tracing::info!(node = request.name, "revoked a machine and all join tokens");
    response.warnings.extend(server_warnings);
    Ok(response)
}

/// Fails if a server runs a release that ignores revocations. An unreachable server yields only a
/// warning, because an outage must not prevent the revocation of a stolen machine.
async fn check_servers_can_revoke(membership: &Membership) -> Result<Vec<String>, Status> {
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
    own_server_token: Option<&JoinToken>,
) -> Result<(Vec<Txn>, RevokeNodeResponse), Status> {
    let name = &request.name;
    if let Some(fault) = names::dns_subdomain(name).first() {
        return Err(Status::invalid_argument(format!(
            "node name {name:?}: {fault}"
        )));
    }
    let was_server = check_former_server(snapshot, name)?;
    let node_key = Node::resource_type().key("", name);
    let earlier_record = snapshot.entry(&key(name));
    let is_known = was_server || earlier_record.is_some() || snapshot.entry(&node_key).is_some();
    if !is_known && !request.force {
        return Err(Status::not_found(format!(
            "there is no node {name:?}: check the name, and add --force if its Node was deleted"
        )));
    }

    let Credentials {
        token_ids,
        token_keys,
        chosen_secret_keys,
        static_hashes,
    } = find_credentials(snapshot, own_server_token);
    let mut warnings = Vec::new();
    if !static_hashes.is_empty() {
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

    // The changes may need several transactions, and the record must be in the last. Otherwise the
    // machine could join with a remaining token, and get a certificate with the new UID. The chosen
    // secrets are deleted in the same transaction that records their hashes.
    let mut keys_to_delete = token_keys;
    keys_to_delete.push(node_key);
    keys_to_delete.extend(chosen_secret_keys);
    let delete = |key| Change::Delete {
        key,
        expect: Expect::Any,
    };
    let mut changes = Vec::from_iter(keys_to_delete.into_iter().map(delete));
    changes.push(put_record(name, earlier_record.as_deref(), static_hashes)?);
    // Split from the end, so that the last transaction has room for the chosen secrets too.
    let batches = changes.rchunks(MAX_CHANGES).rev();
    let txns = batches.map(|batch| Txn::new().with_all(batch.iter().cloned()));
    let response = RevokeNodeResponse {
        join_tokens: token_ids,
        warnings,
    };
    Ok((txns.collect(), response))
}

/// The credentials with which a machine could join.
struct Credentials {
    /// The IDs of the join tokens and bootstrap tokens.
    token_ids: Vec<String>,
    /// The datastore keys of those tokens' Secrets, in the order in which to delete them.
    token_keys: Vec<Key>,
    chosen_secret_keys: Vec<Key>,
    /// The hashes of the static credentials, for the revocation record.
    static_hashes: Vec<StoredToken>,
}

fn find_credentials(snapshot: &Snapshot, own_server_token: Option<&JoinToken>) -> Credentials {
    let secrets = || snapshot.all::<Secret>(Some(SECRET_NAMESPACE)).flatten();
    let secret_key = |name: String| Secret::resource_type().key(SECRET_NAMESPACE, &name);
    // Only the token from `server-token` admits both nodes and servers.
    let is_server_token = |token: &StoredToken| token.scope == Scope::Any;
    let mut token_ids = Vec::new();
    let mut token_keys = Vec::new();
    let mut static_hashes = Vec::new();

    let mut join_tokens =
        Vec::from_iter(secrets().filter_map(|secret| StoredToken::from_secret(&secret)));
    // Delete a `server-token` after the other join tokens, as near as possible to the transaction
    // that records its hash. A repeated revocation cannot read that hash from a deleted Secret.
    join_tokens.sort_by_key(is_server_token);
    for token in join_tokens {
        token_ids.push(token.id.clone());
        token_keys.push(secret_key(secret_name(&token.id)));
        if is_server_token(&token) {
            static_hashes.push(token);
        }
    }
    for token in secrets().filter_map(|secret| BootstrapToken::from_secret(&secret)) {
        token_keys.push(secret_key(bootstrap_token::secret_name(&token.id)));
        token_ids.push(token.id);
    }
    // Add this server's `server-token` from its configuration, since its Secret may have been
    // deleted.
    if let Some(token) = own_server_token
        && !is_revoked(snapshot, token)
    {
        let (expires, description) = (None, "");
        static_hashes.push(join::to_stored(token, Scope::Any, expires, description));
    }
    let mut chosen_secret_keys = Vec::new();
    for (chosen_key, token) in secret_records::all(snapshot) {
        chosen_secret_keys.push(chosen_key);
        static_hashes.push(token);
    }
    Credentials {
        token_ids,
        token_keys,
        chosen_secret_keys,
        static_hashes,
    }
}

/// Returns the change that stores the revocation record of the node `name`, with a new UID. The
/// record keeps the hashes from that name's `earlier` record.
fn put_record(
    name: &str,
    earlier: Option<&Entry>,
    mut static_hashes: Vec<StoredToken>,
) -> Result<Change, Status> {
    if let Some(earlier) = earlier {
        static_hashes.extend(revoked_hashes(earlier));
    }
    let record =
        json!({"metadata": {"name": name, "uid": generate::uuid()}, "staticTokens": static_hashes});
    Ok(Change::Put {
        key: key(name),
        expect: earlier.map_or(Expect::Absent, |entry| Expect::At(entry.revision)),
        object: Encoded::new(record.to_string())
            .map_err(|error| Status::internal(error.to_string()))?,
    })
}

/// Returns whether the machine was once a server. Fails if it still is one, because a server
/// receives every write and can undo a revocation.
fn check_former_server(snapshot: &Snapshot, name: &str) -> Result<bool, Status> {
    let mut servers = roster::all(snapshot).map_err(|error| Status::internal(error.to_string()))?;
    servers.retain(|server| server.name == name);
    // An entry counts as a current server if it was not removed, and has a data directory. Its
    // `incarnation` is 0 until it has that directory.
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

/// The part of a revocation record that this module reads.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// The hashes of the revoked static credentials.
    static_tokens: Vec<StoredToken>,
}

fn revoked_hashes(entry: &Entry) -> Vec<StoredToken> {
    let record: Record = serde_json::from_slice(&entry.json).unwrap_or_default();
    record.static_tokens
}

/// Whether this static credential was in use when a machine was revoked.
pub(crate) fn is_revoked(snapshot: &Snapshot, token: &JoinToken) -> bool {
    let records = snapshot.list(&KeyRange::prefix(PREFIX));
    let mut revoked = records.flat_map(|entry| revoked_hashes(entry));
    // No token has expired at the Unix time 0, so only the hash is compared.
    let now = 0;
    revoked.any(|stored| stored.admits(&token.secret, now))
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
            // A former server causes a warning, because it has the cluster's keys.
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
        // There are more tokens than one transaction can delete. `stored` is a `server-token`.
        let ordinary = (0..MAX_CHANGES).map(|id| (id.to_string(), Scope::Node));
        for (id, scope) in ordinary.chain([("stored".into(), Scope::Any)]) {
            let secret = join::to_stored(&token(&id), scope, None, "").to_secret();
            let secret = Encoded::new(caravel_codec::to_vec(&secret.unwrap())).unwrap();
            let key = Secret::resource_type().key(SECRET_NAMESPACE, &secret_name(&id));
            store.commit(Txn::create(key, secret)).await.unwrap();
        }
        // The first revocation deletes all tokens, so the second finds none.
        for expected_deletions in [MAX_CHANGES + 1, 0] {
            let before = store.snapshot();
            let (txns, response) = plan(&before, &request("a", true), Some(&token("own"))).unwrap();
            assert_eq!(response.join_tokens.len(), expected_deletions);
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
        let stored = join::to_stored(&chosen, Scope::Node, None, "");
        secret_records::add(&store, &stored).await.unwrap();
        let (txns, response) = plan(&store.snapshot(), &request("a", true), None).unwrap();
        for txn in txns {
            store.commit(txn).await.unwrap();
        }
        // The warning says that the chosen secret no longer admits machines.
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
