//! The `Join` gRPC service, which exchanges a credential for the certificates of a node or a
//! server. Upstream's counterpart is TLS bootstrapping. There are three credentials:
//!
//! - A *join token*, `K10<CA hash>::ID:SECRET`. Its [`Scope`] says whether it admits nodes or
//!   servers. Tokens are generated, except for the one in the setting `server-token`, which the
//!   administrator picks. Only that token has `Scope::Any`, and admits both.
//! - A *chosen secret*: a password that the administrator picks. It lacks the CA's hash, which the
//!   machine first learns through `offer_secrets` and `prove_secret`, a password-authenticated key
//!   exchange (PAKE; ADR 100).
//! - A node's current certificate. A request with it and without a token is a *renewal*.
//!
//! The error for a bad token does not say what is wrong with it. The *roster* is the datastore's
//! record of the cluster's servers.

mod attempts;
mod claims;
mod in_use;
pub(crate) mod issuer;
pub(crate) mod refusals;
mod renewal;
pub(crate) mod revocation;
pub(crate) mod secret_records;
pub(crate) mod secrets;
pub(crate) mod server_token;

use crate::config::settings::{self, Record, Values, joining};
use attempts::{Attempts, is_weak};
use caravel_api::{ObjectName, names, time};
use caravel_apiserver::Peer as Connection;
use caravel_apiserver::revocation::{check as check_revocation, machine_uid};
use caravel_auth::authn::certificate_user;
use caravel_auth::certificate::NotBefore;
use caravel_auth::join::{CHOSEN_ID, Scope};
use caravel_auth::revocation::Machine;
use caravel_auth::validity::Validity;
use caravel_auth::{Authority, UserInfo, user};
use caravel_peers::roster;
use caravel_rpc::cluster::v1::join_server::{Join, JoinServer};
use caravel_rpc::cluster::v1::{
    ClusterConfig, OfferSecretsRequest, OfferSecretsResponse, Peer, ProveSecretRequest,
    ProveSecretResponse, SecretProof, Settings, SignNodeRequest, SignNodeResponse,
    SignServerRequest, SignServerResponse,
};
use caravel_store::{Snapshot, Store};
use caravel_tls::pake::{Reply, Session};
use claims::{Claim, InUse, Refusal};
use k8s_openapi::api::core::v1::Node;
use refusals::Refusals;
use renewal::{Denial, RenewalRequest};
use secrets::{ChosenSecret, is_known_to_nodes, stored_join_token};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The most addresses in a node's certificate.
const MAX_ADDRESSES: usize = 16;

/// The implementation of the `Join` service.
pub(crate) struct JoinService {
    pub store: Store,
    pub authority: Arc<Authority>,
    pub cluster: ClusterConfig,
    /// The cluster-wide settings that this server runs with.
    pub settings: Values,
    /// Names and addresses that clients know this server by.
    pub names: Vec<String>,
    /// The virtual address that one of the servers holds.
    pub api_address: Option<IpAddr>,
    /// The warnings about nodes whose renewal was refused.
    pub refusals: Arc<Refusals>,
    pub secrets: Vec<ChosenSecret>,
    /// Limits wrong guesses of secrets.
    pub attempts: Attempts,
}

#[tonic::async_trait]
impl Join for JoinService {
    /// Signs a node's certificates. The node presents a join token, or renews with a certificate,
    /// which may have expired.
    ///
    /// 1. `authenticate_machine` checks the token, or that the certificate is not revoked.
    /// 2. For a renewal, `may_renew` refuses a deleted Node, an outdated certificate or a clone.
    /// 3. `claims::granted` checks that the name and the addresses belong to no other machine.
    /// 4. The CA signs the certificates.
    async fn sign_node(
        &self,
        request: Request<SignNodeRequest>,
    ) -> Result<Response<SignNodeResponse>, Status> {
        // The API server has authenticated a user only if the certificate is valid now.
        let authenticated_user = request.extensions().get::<UserInfo>().cloned();
        let connection = request.extensions().get::<Connection>();
        let from = source_ip(&request);
        let name = &request.get_ref().node_name;
        let valid_certificate_user = authenticated_user.filter(|user| is_node(user, name));
        let has_valid_certificate = valid_certificate_user.is_some();
        let expired_certificate = match connection {
            Some(connection) if !has_valid_certificate => {
                self.presented_node_certificate(connection, name)
            }
            _ => None,
        };
        let (expired_certificate_user, expired_validity) = expired_certificate.unzip();
        let request = request.into_inner();
        // A request with a token is a join, even if the caller also has a certificate.
        let renewing_user = valid_certificate_user
            .or(expired_certificate_user)
            .filter(|_| request.token_id.is_empty());
        let renews = renewing_user.is_some();
        let machine = self
            .authenticate_machine(&request, renewing_user, from)
            .await?;
        let node = &request.node_name;
        if let Some(fault) = names::dns_subdomain(node).into_iter().next() {
            return Err(Status::invalid_argument(format!(
                "node name {node:?}: {fault}"
            )));
        }
        let addresses = parse_addresses(&request.addresses)?;
        if renews {
            let renewal_request = RenewalRequest {
                expired: expired_validity,
                // Pass only the first address, which is the machine's own. A cloned machine differs
                // in that address, but may have the same external ones.
                addresses: addresses.get(..1).unwrap_or_default(),
                boot_id: &request.boot_id,
            };
            self.may_renew(node, &renewal_request)?;
        }
        // A `Claim` is the name and the addresses that the node wants in its certificate.
        let claim = Claim {
            node,
            addresses: &addresses,
            is_on_own_interface: request.address_is_local,
            from,
            has_valid_certificate: renews && has_valid_certificate,
        };
        let used = self.names_in_use(from, &[claim.node.to_owned()], &addresses);
        let addresses = claims::granted(&claim, &used).map_err(|refusal| {
            tracing::warn!(node, ?from, %refusal, "a join was refused");
            refusal_status(&refusal)
        })?;
        let unusable =
            |error: caravel_auth::CertificateError| Status::invalid_argument(error.to_string());
        // The certificates for the node's DNS server and Ingress proxy are optional.
        let sign_service = |service, csr: &str| match csr {
            "" => Ok(String::new()),
            csr => self
                .authority
                .sign_node_service(service, &machine, csr)
                .map_err(unusable),
        };
        // A certificate that is valid from 1970 works even on a machine whose clock is far behind.
        let start = if request.backdate {
            NotBefore::Epoch
        } else {
            NotBefore::Recent
        };
        // The node gets the cluster's stored network settings, or else this server's own.
        let stored = settings::for_node(&self.store.snapshot(), Some(node));
        let response = SignNodeResponse {
            dns_certificate: sign_service(user::DNS_SERVER, &request.dns_csr)?,
            ingress_certificate: sign_service(user::INGRESS_PROXY, &request.ingress_csr)?,
            client_certificate: self
                .authority
                .sign_node_client(&machine, &request.client_csr, start)
                .map_err(unusable)?,
            server_certificate: self
                .authority
                .sign_node_server(node, &request.server_csr, &addresses, start)
                .map_err(unusable)?,
            ca_certificates: self.authority.ca_pem(),
            cluster: Some(ClusterConfig {
                servers: self.server_urls(),
                ..stored.unwrap_or_else(|| self.cluster.clone())
            }),
        };
        self.refusals.clear(node);
        tracing::info!(node = %request.node_name, renews, expired = expired_validity.is_some(), "signed the certificates of a node");
        Ok(self.response(response))
    }

    async fn sign_server(
        &self,
        request: Request<SignServerRequest>,
    ) -> Result<Response<SignServerResponse>, Status> {
        let from = source_ip(&request);
        let request = request.into_inner();
        let admitted = self.check_token(
            from,
            &request.token_id,
            &request.token_secret,
            Scope::Server,
        );
        if admitted.await?.is_none() {
            tracing::warn!(server = %request.name, token = %request.token_id, "a server's join was refused: the token is unknown, wrong, expired or a node's");
            return Err(Status::unauthenticated(
                "the join token is unknown, wrong, expired, or not made for servers (`caravel token create --role server`)",
            ));
        }
        if let Some(fault) = names::dns_subdomain(&request.name).into_iter().next() {
            return Err(Status::invalid_argument(format!(
                "server name {:?}: {fault}",
                request.name
            )));
        }
        let settings = self.settings_for(&request).await?;
        let peers = roster::living(&self.store.snapshot())
            .map_err(|error| Status::internal(error.to_string()))?;
        // Reserve a member ID for the new server.
        let id = roster::invite(&self.store, &request.name)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let certificate = self
            .authority
            .sign_peer(id, &request.csr)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        tracing::info!(server = %request.name, id, "signed the certificate of a joining server");
        Ok(self.response(SignServerResponse {
            id,
            settings,
            cluster: self.store.identity().cluster.to_be_bytes().to_vec(),
            certificate,
            ca_certificates: self.authority.ca_pem(),
            peers: peers
                .into_iter()
                .map(|peer| Peer {
                    id: peer.id,
                    address: peer.peer_address,
                })
                .collect(),
        }))
    }

    /// Begins the key exchange, with one offer for each chosen secret that this server accepts.
    async fn offer_secrets(
        &self,
        request: Request<OfferSecretsRequest>,
    ) -> Result<Response<OfferSecretsResponse>, Status> {
        let snapshot = self.store.snapshot();
        // A secret is in effect if it would admit a node that presents it.
        let in_effect =
            |secret: &&ChosenSecret| secret.admits(&snapshot, secret.password(), Scope::Node);
        let secrets = Vec::from_iter(
            self.secrets
                .iter()
                .filter(in_effect)
                .map(ChosenSecret::password),
        );
        if secrets.is_empty() {
            return Err(Status::failed_precondition(
                "this server accepts no chosen secret: set server-token or agent-token on it, or use a token from `caravel token create`",
            ));
        }
        let offers = pake_session(&request)?.offer(&secrets);
        let offers = offers
            .ok_or_else(|| Status::failed_precondition("this connection has had its exchange"))?;
        Ok(Response::new(OfferSecretsResponse { offers }))
    }

    /// Ends the key exchange. A caller that proves its knowledge of a secret gets the CA's hash.
    async fn prove_secret(
        &self,
        request: Request<ProveSecretRequest>,
    ) -> Result<Response<ProveSecretResponse>, Status> {
        let from = source_ip(&request);
        let session = pake_session(&request)?;
        let proofs = request.into_inner().proofs.into_iter();
        let replies =
            Vec::from_iter(proofs.map(|SecretProof { share, proof }| Reply { share, proof }));
        let is_limited = self.secrets.iter().any(|secret| is_weak(secret.password()));
        let Some(proof) = self.check_rate_limited(from, is_limited, || session.verify(&replies))?
        else {
            tracing::warn!(?from, "a join was refused: the chosen secret is wrong");
            return Err(Status::unauthenticated(
                "the secret is wrong, or a proxy in between terminates TLS",
            ));
        };
        let ca_hash = self.authority.ca_hash();
        Ok(Response::new(ProveSecretResponse { proof, ca_hash }))
    }
}

impl JoinService {
    /// Wraps a message, and adds the cluster's ID and its generation, which rises with every
    /// restore or reset. The caller checks them to detect a server of an outdated cluster (ADR 52).
    fn response<T>(&self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        let (id, generation) = (self.store.identity().cluster, self.store.generation());
        if let Ok(cluster) = format!("{id:032x}/{generation}").parse() {
            response
                .metadata_mut()
                .insert(caravel_rpc::CLUSTER, cluster);
        }
        response
    }

    /// This service as gRPC routes, for the API's port.
    pub(crate) fn routes(self) -> tonic::service::Routes {
        tonic::service::Routes::new(JoinServer::new(self).max_decoding_message_size(256 * 1024))
    }

    fn server_urls(&self) -> Vec<String> {
        let living = roster::living(&self.store.snapshot()).unwrap_or_default();
        living.into_iter().map(|member| member.api_url).collect()
    }

    /// Reads the caller's certificate, even an expired one, if it belongs to `node` and a trusted
    /// CA signed it. The TLS handshake has proved that the caller has the private key.
    fn presented_node_certificate(
        &self,
        connection: &Connection,
        node: &str,
    ) -> Option<(UserInfo, Validity)> {
        let user = certificate_user(connection.certificates.first()?).ok()?;
        let validity = Validity::of_signed(&connection.certificates, &self.authority.ca_pem());
        if !is_node(&user, node) {
            return None;
        }
        Some((user, validity?))
    }

    /// Authenticates the caller, and returns the node name and the machine UID for its
    /// certificates. `renewing_user` is the user in the certificate of a renewal.
    ///
    /// Revoking a machine stores a new UID for its node name, and certificates with any other UID
    /// are then refused.
    async fn authenticate_machine(
        &self,
        request: &SignNodeRequest,
        renewing_user: Option<UserInfo>,
        from: Option<IpAddr>,
    ) -> Result<Machine, Status> {
        let node = request.node_name.clone();
        if let Some(user) = renewing_user {
            check_revocation(&self.store.snapshot(), &user).map_err(|revoked| {
                Status::unauthenticated(format!("{revoked}: {}", Denial::Deleted.remedy()))
            })?;
            // A renewal keeps the UID of the old certificate, and does not read the stored UID.
            // Otherwise a machine that was just revoked could get the new UID without a token.
            let uid = user.uid;
            return Ok(Machine { node, uid });
        }
        let admitted =
            self.check_token(from, &request.token_id, &request.token_secret, Scope::Node);
        let Some(snapshot) = admitted.await? else {
            tracing::warn!(%node, token = %request.token_id, "a join was refused: the token is unknown, wrong or expired");
            return Err(Status::unauthenticated(
                "the join token is unknown, wrong or expired",
            ));
        };
        let uid = machine_uid(&snapshot, &node).unwrap_or_default();
        Ok(Machine { node, uid })
    }

    /// Checks that the node `name` may renew its certificate. A refusal also raises a warning.
    fn may_renew(&self, name: &str, renewal_request: &RenewalRequest<'_>) -> Result<(), Status> {
        let node = self
            .store
            .snapshot()
            .get::<Node>(&ObjectName::cluster(name));
        let node = node.map_err(|error| Status::internal(error.to_string()))?;
        renewal::check(renewal_request, node.as_deref()).map_err(|denial| {
            // A deleted Node needs no warning while the machine's certificate is valid, because the
            // machine then registers the Node again by itself.
            if denial != Denial::Deleted || renewal_request.expired.is_some() {
                self.refusals
                    .record(name, &denial.to_string(), denial.remedy());
            }
            let message = format!("node {name}: {denial}: {}", denial.remedy());
            match denial {
                Denial::Cloned(_) => Status::unavailable(message),
                Denial::Deleted | Denial::Superseded | Denial::InUse => {
                    Status::unauthenticated(message)
                }
            }
        })
    }

    /// Collects the names and addresses that the cluster uses, for `claims::granted`. Nodes are
    /// included only if they can conflict with `claimed_names` or `addresses`.
    fn names_in_use(
        &self,
        from: Option<IpAddr>,
        claimed_names: &[String],
        addresses: &[IpAddr],
    ) -> InUse {
        let snapshot = self.store.snapshot();
        // Only a request from a server's machine may claim a server's name or IP. A source address
        // among the internal IPs proves that origin. One among the external IPs, the IPs in the TLS
        // SANs, does not, because it may belong to a router in front of the servers.
        let mut server_names = self.names.clone();
        let mut server_internal_ips = Vec::from_iter(self.api_address);
        for member in roster::living(&snapshot).unwrap_or_default() {
            let api = member.api_url.strip_prefix("https://").unwrap_or_default();
            let sockets = [api, &member.peer_address];
            server_internal_ips.extend(
                sockets
                    .iter()
                    .filter_map(|socket| socket.parse::<SocketAddr>().ok())
                    .map(|socket| socket.ip()),
            );
            server_names.push(member.name);
        }
        let server_external_ips = Vec::from_iter(
            server_names
                .iter()
                .filter_map(|name| name.parse::<IpAddr>().ok()),
        );
        // An external IP that this machine really has is not a router's, so it is internal too.
        let from = from.map(|from| from.to_canonical());
        if let Some(from) = from
            && server_external_ips.contains(&from)
            && in_use::is_on_this_machine(from)
        {
            server_internal_ips.push(from);
        }
        let networks = [&self.cluster.cluster_cidr, &self.cluster.service_cidr];
        let mut used = InUse {
            server_names,
            server_internal_ips,
            server_external_ips,
            networks: networks
                .iter()
                .flat_map(|list| list.split(','))
                .filter_map(|cidr| cidr.parse().ok())
                .collect(),
            domain: self.cluster.domain.clone(),
            ..InUse::default()
        };
        for node in in_use::conflict_candidates(&snapshot, claimed_names, addresses) {
            in_use::add_node(&mut used, &node);
        }
        used
    }

    /// Returns the settings that a joining server inherits. Fails if that server's own settings
    /// contradict the cluster's.
    async fn settings_for(&self, request: &SignServerRequest) -> Result<Option<Settings>, Status> {
        let snapshot = self.store.fresh_snapshot().await;
        let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
        let record =
            Record::load(&snapshot).map_err(|error| Status::internal(error.to_string()))?;
        if let Some(given) = &request.settings {
            let given = given.values.clone().into_iter().collect();
            joining::check(&record, &self.settings, &given).map_err(|error| {
                tracing::warn!(server = %request.name, "a server's join was refused: its settings contradict the cluster's");
                Status::failed_precondition(error.to_string())
            })?;
        } else {
            tracing::warn!(server = %request.name, "a joining server sent no settings, as release 0.4.0 and earlier do, so they are neither checked nor inherited: give it the cluster's settings, or upgrade it");
        }
        Ok(record.values.map(|values| Settings {
            values: values.into_iter().collect(),
        }))
    }

    /// Runs `check`, which verifies a secret. If `is_limited` and too many checks have failed
    /// recently, it returns an error instead.
    fn check_rate_limited<T>(
        &self,
        from: Option<IpAddr>,
        is_limited: bool,
        check: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, Status> {
        if !is_limited {
            return Ok(check());
        }
        let outcome = self.attempts.run(from, tokio::time::Instant::now(), check);
        outcome.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Checks a join token or chosen secret for the role `scope`. Returns a current snapshot in
    /// which it is valid, or `None` if it is not.
    ///
    /// The token is checked twice. The first check uses the local replica, so that a wrong token
    /// causes no request to the leader. The second uses a linearizable read, because a server that
    /// is cut off may have missed the token's deletion.
    async fn check_token(
        &self,
        from: Option<IpAddr>,
        id: &str,
        secret: &str,
        scope: Scope,
    ) -> Result<Option<Snapshot>, Status> {
        let now = time::now().as_second().unsigned_abs();
        let is_valid = |snapshot: &Snapshot| {
            // A chosen secret is sent with a fixed token ID.
            if id == CHOSEN_ID {
                let mut secrets = self.secrets.iter();
                return secrets.any(|chosen| chosen.admits(snapshot, secret, scope));
            }
            // A secret that was ever given to nodes must not let a server join.
            if scope == Scope::Server && is_known_to_nodes(snapshot, id, secret) {
                return false;
            }
            stored_join_token(snapshot, id)
                .is_some_and(|token| token.scope.covers(scope) && token.admits(secret, now))
        };
        let local = self.store.snapshot();
        let check = || is_valid(&local).then_some(());
        // Only a secret that a person picked can be guessed: a chosen secret, or `server-token`.
        let is_picked_by_person = id == CHOSEN_ID
            || stored_join_token(&local, id).is_some_and(|token| token.scope == Scope::Any);
        // A long secret cannot be guessed, and a long guess cannot match a short secret. So only
        // short (weak) guesses are rate-limited.
        let is_limited = is_picked_by_person && is_weak(secret);
        if self.check_rate_limited(from, is_limited, check)?.is_none() {
            return Ok(None);
        }
        let snapshot = self.store.fresh_snapshot().await;
        let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(is_valid(&snapshot).then_some(snapshot))
    }
}

fn source_ip<T>(request: &Request<T>) -> Option<IpAddr> {
    Some(request.extensions().get::<Connection>()?.address?.ip())
}

fn pake_session<T>(request: &Request<T>) -> Result<Arc<Session>, Status> {
    let connection = request.extensions().get::<Connection>();
    let session = connection.and_then(|connection| connection.pake.clone());
    session.ok_or_else(|| Status::failed_precondition("a chosen secret needs TLS 1.3"))
}

fn parse_addresses(texts: &[String]) -> Result<Vec<IpAddr>, Status> {
    if texts.len() > MAX_ADDRESSES {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_ADDRESSES} addresses"
        )));
    }
    let parse = |text: &String| {
        text.parse::<IpAddr>()
            .map_err(|_| Status::invalid_argument(format!("{text:?} is not a valid IP address")))
    };
    texts.iter().map(parse).collect()
}

fn refusal_status(refusal: &Refusal) -> Status {
    match refusal.is_temporary() {
        // The node retries until the conflicting node is NotReady.
        true => Status::unavailable(refusal.to_string()),
        false => Status::invalid_argument(refusal.to_string()),
    }
}

/// Whether the caller is this node. A node may renew only its own certificates.
fn is_node(caller: &UserInfo, node: &str) -> bool {
    caller.name.strip_prefix("system:node:") == Some(node)
        && caller.groups.iter().any(|group| group == user::NODES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_may_renew_only_its_own_certificates() {
        let caller = |name: &str, groups: &[&str]| UserInfo {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).into()).collect(),
            ..UserInfo::default()
        };
        for (caller, may) in [
            (
                caller("system:node:a", &["system:nodes", "system:authenticated"]),
                true,
            ),
            (caller("system:node:b", &["system:nodes"]), false),
            (caller("system:node:a", &["system:authenticated"]), false),
            (caller("a", &["system:nodes"]), false),
            (
                caller("system:node-ingress:a", &["system:node-ingress"]),
                false,
            ),
            (
                caller("system:anonymous", &["system:unauthenticated"]),
                false,
            ),
            (caller("kubernetes-admin", &["system:masters"]), false),
        ] {
            assert_eq!(is_node(&caller, "a"), may, "{caller:?}");
        }
    }
}
