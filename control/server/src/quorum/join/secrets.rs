//! Decides whether a machine may join with a *chosen secret*: a password that the administrator put
//! in this server's configuration, instead of a generated join token (ADR 100).
//!
//! Three settings can hold a password. They may also hold a join token, either in full, or in its
//! *short form* `ID:SECRET`. The password that results is:
//!
//! ```text
//! setting        admits           value word   value ab:cd   value K10<CA hash>::ab:cd
//! agent-token    nodes            word         ab:cd         none
//! server-token   nodes, servers   word         ab:cd (*)     ab:cd (*)
//! token          nodes, servers   word         ab:cd         none
//!
//! (*) only while the join token ab exists, and has the secret cd
//! ```
//!
//! A password admits machines only if the datastore also has a *record* of it: a salted hash, with
//! the roles that may join ([`Scope`]). `agent-token` and `server-token` are recorded at every
//! start. `token` is recorded only when the cluster is created. Later it may hold a password that
//! must not admit servers: the one with which this server joined, or that of a node which shares
//! the configuration file.

use super::{revocation, secret_records, server_token};
use crate::config::ServerConfig;
use anyhow::Result;
use caravel_api::{Kind as _, ObjectName};
use caravel_auth::join::{
    self, CHOSEN_ID, JoinToken, SECRET_NAMESPACE, Scope, StoredToken, secret_name,
};
use caravel_exporter::warnings::Warning;
use caravel_store::{Snapshot, Store};
use k8s_openapi::api::core::v1::{Namespace, Secret};

const TOKEN_SETTING: &str = "token";
/// As the current time for `StoredToken::admits`, this is earlier than any expiry.
const IGNORE_EXPIRY: u64 = 0;

/// The record of a password, which has the same format as a stored join token.
type SecretRecord = StoredToken;

pub(crate) struct ChosenSecret {
    setting: &'static str,
    /// The password in the shape of a join token, from which its record is made. `token.secret` is
    /// the whole password. `token.id` is `CHOSEN_ID`, or `ab` for the `server-token` `ab:cd`.
    token: JoinToken,
    scope: Scope,
}

/// Returns this server's secrets: first the one for nodes, then the one for all machines. Either
/// may be absent.
pub(crate) fn configured(config: &ServerConfig) -> Vec<ChosenSecret> {
    // Takes a setting's whole value as the password.
    let unless_full_token = |setting, text: &Option<String>, scope| {
        let token = JoinToken::from_setting(text.as_deref()?).ok();
        Some(ChosenSecret {
            setting,
            token: token.filter(JoinToken::is_chosen)?,
            scope,
        })
    };
    let for_nodes = unless_full_token("agent-token", &config.agent_token, Scope::Node);
    let for_all = match server_token::configured(config) {
        // `server-token` is a join token, full or short. Its short form is the password.
        Some(token) => Some(ChosenSecret {
            setting: "server-token",
            token: JoinToken {
                secret: format!("{}:{}", token.id, token.secret),
                ..token
            },
            scope: Scope::Any,
        }),
        // `server-token` is a plain password, or is absent. Only in the latter case does the
        // setting `token` count, which is the field `join_token`.
        None => unless_full_token("server-token", &config.server_token, Scope::Any)
            .or_else(|| unless_full_token(TOKEN_SETTING, &config.join_token, Scope::Any)),
    };
    for_nodes.into_iter().chain(for_all).collect()
}

/// Records this server's secrets, and warns of those that admit no machine. This must run before
/// the namespace `kube-system` is created, because its absence identifies a new cluster.
pub(crate) async fn store_configured(store: &Store, config: &ServerConfig) -> Result<()> {
    let is_full_token = |text: &String| text.trim().starts_with("K10");
    if config.agent_token.as_ref().is_some_and(is_full_token) {
        let remedy = "set it to only the secret, which follows a full token's last colon";
        Warning::notice(
            "agent-token admits no node, since it begins with K10",
            remedy,
        )
        .until_restart();
    }
    for secret in configured(config) {
        let snapshot = store.fresh_snapshot().await?;
        if !secret.records(&snapshot).is_empty() {
            continue;
        }
        if let Some((problem, remedy)) = why_not_recordable(&snapshot, &secret) {
            Warning::notice(format!("{} {problem}", secret.setting), remedy).until_restart();
        } else {
            let stored = join::to_stored(&secret.token, secret.scope, None, "");
            secret_records::add(store, &stored).await?;
        }
    }
    Ok(())
}

/// Why a secret cannot be recorded, and the remedy.
fn why_not_recordable(
    snapshot: &Snapshot,
    secret: &ChosenSecret,
) -> Option<(&'static str, &'static str)> {
    let kube_system = Namespace::resource_type().key("", SECRET_NAMESPACE);
    if revocation::is_revoked(snapshot, &secret.token) {
        Some((
            "admits no machine, since a revoked one may know it",
            "remove it, or choose another secret",
        ))
    } else if secret.is_exposed_to_nodes(snapshot) {
        Some((
            "admits no server, since it is also an agent-token",
            "to admit servers, set server-token to another secret",
        ))
    } else if secret.setting == TOKEN_SETTING && snapshot.entry(&kube_system).is_some() {
        // The namespace `kube-system` exists, so this start is not creating the cluster.
        Some((
            "admits no machine, since the cluster was not created with it",
            "remove it, or rename it to server-token",
        ))
    } else {
        None
    }
}

impl ChosenSecret {
    pub fn password(&self) -> &str {
        &self.token.secret
    }

    /// Whether a machine that presents the password `presented` may join in the role `wanted`.
    pub fn admits(&self, snapshot: &Snapshot, presented: &str, wanted: Scope) -> bool {
        self.records(snapshot).iter().any(|record| {
            // A `server-token` with an ID also needs its join token.
            let is_current =
                record.id == CHOSEN_ID || self.matches_join_token(snapshot, &record.id);
            is_current && record.scope.covers(wanted) && record.admits(presented, IGNORE_EXPIRY)
        })
    }

    /// For a password of the form `ID:SECRET`, whether the join token `id` exists and still has
    /// that `SECRET`. Deleting or changing the token thus disables the password too.
    fn matches_join_token(&self, snapshot: &Snapshot, id: &str) -> bool {
        let Some(token) = stored_join_token(snapshot, id) else {
            return false;
        };
        let Some((_, token_secret)) = self.password().split_once(':') else {
            return false;
        };
        token.admits(token_secret, IGNORE_EXPIRY)
    }

    /// Whether this secret is meant to admit servers, but has also been an `agent-token`. Nodes may
    /// then know it, so it must not admit servers.
    fn is_exposed_to_nodes(&self, snapshot: &Snapshot) -> bool {
        self.scope != Scope::Node && was_agent_token(snapshot, self.password())
    }

    /// Returns the datastore's records of this secret. The secret admits no machine if the result
    /// is empty.
    fn records(&self, snapshot: &Snapshot) -> Vec<SecretRecord> {
        if self.is_exposed_to_nodes(snapshot) {
            return Vec::new();
        }
        records_of(snapshot, self.password(), self.scope)
    }
}

fn records_of(snapshot: &Snapshot, password: &str, scope: Scope) -> Vec<SecretRecord> {
    let all = secret_records::all(snapshot).into_iter();
    all.map(|(_, record)| record)
        .filter(|record| record.scope == scope && record.admits(password, IGNORE_EXPIRY))
        .collect()
}

/// Whether any server has ever had this password as its `agent-token`.
fn was_agent_token(snapshot: &Snapshot, password: &str) -> bool {
    !records_of(snapshot, password, Scope::Node).is_empty()
}

/// Whether nodes may know this join token, because the token's secret or short form has been an
/// `agent-token`.
pub(super) fn is_known_to_nodes(snapshot: &Snapshot, id: &str, token_secret: &str) -> bool {
    was_agent_token(snapshot, token_secret)
        || was_agent_token(snapshot, &format!("{id}:{token_secret}"))
}

/// The join token with this ID.
pub(super) fn stored_join_token(snapshot: &Snapshot, id: &str) -> Option<StoredToken> {
    let name = ObjectName::new(SECRET_NAMESPACE, secret_name(id));
    let object = snapshot.get::<Secret>(&name).ok().flatten()?;
    StoredToken::from_secret(&object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::Encoded;
    use caravel_store::Txn;

    fn config(settings: &str) -> ServerConfig {
        let value = |key: &str| {
            let mut settings = settings.split(' ');
            settings.find_map(|setting| Some(setting.strip_prefix(key)?.to_owned()))
        };
        ServerConfig {
            agent_token: value("agent-token="),
            server_token: value("server-token="),
            join_token: value("token="),
            ..ServerConfig::default()
        }
    }

    #[tokio::test]
    async fn a_secret_admits_only_its_roles() {
        // Each constant says whether the secret admits a node, and whether it admits a server.
        const BOTH: [bool; 2] = [true, true];
        const ONLY_NODES: [bool; 2] = [true, false];
        const NOBODY: [bool; 2] = [false, false];
        // The columns: the settings that created the cluster, those of a later start, and the roles
        // that the secret "s" then admits.
        for (first, later, roles) in [
            ("token=s", "token=s", BOTH),
            ("token=s", "", NOBODY),
            // `server-token` takes the place of `token`.
            ("token=s", "token=s server-token=new", NOBODY),
            ("token=other", "token=other", NOBODY),
            // A later `token` counts only if its secret already has a record.
            ("", "token=s", NOBODY),
            ("", "server-token=s", BOTH),
            ("server-token=s", "token=s", BOTH),
            ("", "agent-token=s server-token=other", ONLY_NODES),
            // A secret that was ever an `agent-token` admits no server. It admits nodes only while
            // it is still the `agent-token`.
            ("agent-token=s", "token=s", NOBODY),
            ("token=s", "agent-token=s token=s", ONLY_NODES),
            ("agent-token=s token=s", "agent-token=s token=s", ONLY_NODES),
        ] {
            let store = Store::memory().await.unwrap();
            store_configured(&store, &config(first)).await.unwrap();
            let key = Namespace::resource_type().key("", SECRET_NAMESPACE);
            let system = Encoded::new(r#"{"metadata":{"name":"kube-system"}}"#.to_owned());
            store
                .commit(Txn::create(key, system.unwrap()))
                .await
                .unwrap();
            store_configured(&store, &config(later)).await.unwrap();
            let secrets = configured(&config(later));
            let admitted = [Scope::Node, Scope::Server].map(|role| {
                let mut secrets = secrets.iter();
                secrets.any(|secret| secret.admits(&store.snapshot(), "s", role))
            });
            assert_eq!(admitted, roles, "{first}, then {later}");
        }
    }

    #[tokio::test]
    async fn a_token_is_known_to_nodes_if_its_secret_or_short_form_was_an_agent_token() {
        for (settings, is_known) in [
            ("agent-token=id:s", true),
            ("agent-token=s", true),
            ("agent-token=other server-token=id:s", false),
        ] {
            let store = Store::memory().await.unwrap();
            store_configured(&store, &config(settings)).await.unwrap();
            let found = is_known_to_nodes(&store.snapshot(), "id", "s");
            assert_eq!(found, is_known, "{settings}");
        }
    }

    #[tokio::test]
    async fn a_short_form_is_admitted_only_while_the_matching_token_is_stored() {
        for (current, is_admitted) in [("id:s", true), ("id:new", false), ("other:s", false)] {
            let store = Store::memory().await.unwrap();
            let own = config("server-token=id:s");
            store_configured(&store, &own).await.unwrap();
            let token = server_token::parse(current, &"0".repeat(64)).unwrap();
            let stored = join::to_stored(&token, Scope::Any, None, "");
            let stored = caravel_codec::to_vec(&stored.to_secret().unwrap());
            let key = Secret::resource_type().key(SECRET_NAMESPACE, &secret_name(&token.id));
            let creation = Txn::create(key, Encoded::new(stored).unwrap());
            store.commit(creation).await.unwrap();
            let secret = configured(&own).pop().unwrap();
            let found = secret.admits(&store.snapshot(), "id:s", Scope::Server);
            assert_eq!(found, is_admitted, "{current}");
        }
    }
}
