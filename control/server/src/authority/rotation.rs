//! Starts and finishes a CA rotation, and reports its progress (docs/adr/029).
//!
//! A rotation has two steps, and each is one write of the datastore record that holds the cluster's
//! CAs. `start` adds a new CA, which signs from then on, while the old one stays trusted. Servers
//! and nodes then renew their certificates by themselves. `finish` drops the old CA.
//!
//! Both steps first call `observe`, which finds the progress ([`State`]) of each server and node
//! ([`CaHolder`]). `may_start` or `may_finish` then refuses the step if one of them is not ready.

use super::{KEY, encoded, stored};
use caravel_api::storage::annotation;
use caravel_api::{Key, ObjectMetaExt, Revision};
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_auth::certificate::{TRUSTED_CAS, hashes};
use caravel_auth::{Authority, AuthorityPem};
use caravel_net::node::{is_alive, is_caravel};
use caravel_peers::membership::Membership;
use caravel_peers::roster;
use caravel_rpc::cluster::v1::ca_holder::State;
use caravel_rpc::cluster::v1::{CaHolder, CaStatusResponse};
use caravel_store::{Change, CommitError, Expect, Replica, Snapshot, Store, Target, Txn};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use rustls::pki_types::CertificateDer;
use tonic::Status;

/// The most names that one message lists.
const MAX_NAMES: usize = 10;

/// The record of the cluster's CAs and its revision, with each server's and node's progress in the
/// rotation.
struct Observed {
    pem: AuthorityPem,
    revision: Revision,
    status: CaStatusResponse,
}

pub(crate) async fn status(membership: &Membership) -> Result<CaStatusResponse, Status> {
    Ok(observe(membership).await?.status)
}

pub(crate) async fn start(membership: &Membership) -> Result<(), Status> {
    let observed = observe(membership).await?;
    may_start(&observed.status).map_err(Status::failed_precondition)?;
    let authority = Authority::load(&observed.pem, DEFAULT_ISSUER).map_err(internal)?;
    let next = authority.rotated().map_err(internal)?;
    write(membership.store(), next, observed.revision).await?;
    tracing::info!("a CA rotation has started");
    Ok(())
}

/// Finishes the rotation. `caller` is the client's certificate chain. Unless `force` is set, the
/// call is refused if that chain would become invalid.
pub(crate) async fn finish(
    membership: &Membership,
    caller: &[CertificateDer<'_>],
    force: bool,
) -> Result<(), Status> {
    let observed = observe(membership).await?;
    let accepts = |pem: &AuthorityPem| {
        Authority::load(pem, DEFAULT_ISSUER)
            .is_ok_and(|authority| authority.cas().accepts_user(caller))
    };
    let next = observed.pem.clone().finished();
    let locks_out_caller = accepts(&observed.pem) && !accepts(&next);
    may_finish(&observed.status, locks_out_caller, force).map_err(Status::failed_precondition)?;
    write(membership.store(), next, observed.revision).await?;
    tracing::info!(force, "the CA rotation is finished: the old CA is dropped");
    Ok(())
}

fn may_start(status: &CaStatusResponse) -> Result<(), String> {
    if !status.previous_ca.is_empty() {
        return Err("a CA rotation is in progress: `caravel certificate ca` shows its state, and `caravel certificate rotate-ca --finish` completes it".into());
    }
    servers_are_current(status)
}

fn may_finish(
    status: &CaStatusResponse,
    locks_out_caller: bool,
    force: bool,
) -> Result<(), String> {
    if status.previous_ca.is_empty() {
        return Err("no CA rotation is in progress".into());
    }
    servers_are_current(status)?;
    if force {
        return Ok(());
    }
    if let Some(nodes) = names_where(&status.nodes, |state| state == State::OldCertificates) {
        return Err(format!(
            "these nodes have no certificates from the new CA yet: {nodes}. Start, upgrade or delete them; with --force they must join again"
        ));
    }
    if let Some(nodes) = names_where(&status.nodes, |state| state == State::MustRejoin) {
        return Err(format!(
            "these stock kubelets do not change their CA by themselves: {nodes}. Join each again (docs/operate/stock-kubelet.md), then run `kubectl annotate node NAME {TRUSTED_CAS}={}`",
            status.ca
        ));
    }
    match locks_out_caller {
        true => Err("your own certificate was issued by the old CA and would be refused: use a fresh copy of a server's /etc/caravel/kubeconfig.yaml".into()),
        false => Ok(()),
    }
}

fn servers_are_current(status: &CaStatusResponse) -> Result<(), String> {
    let servers = &status.servers;
    if let Some(names) = names_where(servers, |state| state == State::OlderRelease) {
        return Err(format!(
            "these servers run a release that cannot rotate the CA: {names}. Upgrade them first"
        ));
    }
    if let Some(names) = names_where(servers, |state| state == State::Unreachable) {
        return Err(format!(
            "these servers are unreachable: {names}. Start them, or remove them with `caravel member remove`"
        ));
    }
    match names_where(servers, |state| state != State::Current) {
        Some(names) => Err(format!(
            "these servers have not switched to the current CA yet: {names}. Try again; if it lasts, see their logs"
        )),
        None => Ok(()),
    }
}

fn names_where(holders: &[CaHolder], pick: impl Fn(State) -> bool) -> Option<String> {
    let picked = holders.iter().filter(|holder| pick(holder.state()));
    let names: Vec<&str> = picked.map(|holder| holder.name.as_str()).collect();
    match names.len() {
        0 => None,
        1..=MAX_NAMES => Some(names.join(", ")),
        all => Some(format!(
            "{} and {} more",
            names[..MAX_NAMES].join(", "),
            all - MAX_NAMES
        )),
    }
}

/// A server's or node's progress, given the CAs that it trusts and those that it should trust. Both
/// lists hold hashes of CAs, with the signing CA first.
///
/// ```text
/// trusted     wanted      state
/// old         new, old    OldCertificates: it has not noticed the start
/// new, old    new, old    Current
/// new, old    new         TrustsOldCa: it has not noticed the finish
/// ```
fn progress(trusted: &[String], wanted: &[String]) -> State {
    if trusted.first() != wanted.first() {
        State::OldCertificates
    } else if trusted.iter().all(|ca| wanted.contains(ca)) {
        State::Current
    } else {
        State::TrustsOldCa
    }
}

/// The progress of a node in a cluster whose CA was rotated. It is read from the annotation that
/// lists the CAs that the node trusts. A Caravel node sets the annotation itself. For a node that
/// runs upstream's (*stock*) kubelet, the administrator sets it.
fn node_state(node: &Node, wanted: &[String]) -> State {
    let trusted = annotation(&node.metadata, TRUSTED_CAS).unwrap_or_default();
    let trusted = Vec::from_iter(trusted.split(',').map(str::to_owned));
    let annotated_state = progress(&trusted, wanted);
    let is_old_ca_dropped = wanted.len() == 1;
    if annotated_state == State::Current || is_caravel(node) {
        annotated_state
    } else if is_old_ca_dropped && is_alive(node) {
        // This stock kubelet still sends heartbeats, so its certificate must be from the new CA.
        State::Current
    } else {
        // A stock kubelet does not change its CA by itself.
        State::MustRejoin
    }
}

async fn observe(membership: &Membership) -> Result<Observed, Status> {
    let store = membership.store();
    let snapshot = store.fresh_snapshot().await;
    let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
    let record = stored(&snapshot).map_err(internal)?;
    let (pem, revision) = record.ok_or_else(|| Status::internal("the cluster has no CA"))?;
    let previous = pem.cluster_predecessors.trusted.as_deref();
    // Everyone should trust the signing CA and, during a rotation, the previous CA too.
    let wanted = [hashes(&pem.cluster_cert), hashes(previous.unwrap_or(""))].concat();
    let servers = store.members().list().into_iter();
    let servers =
        join_all(servers.map(|replica| server_progress(membership, &snapshot, replica, &wanted)))
            .await;
    // Until the first rotation there is only one CA, so every node is current.
    let was_rotated = !pem.cluster_predecessors.cross_certificates.is_empty();
    let nodes = snapshot.all::<Node>(None).map(|node| {
        let node = node.map_err(internal)?;
        let state = if was_rotated {
            node_state(&node, &wanted)
        } else {
            State::Current
        };
        Ok(CaHolder {
            name: node.metadata.name().to_owned(),
            state: state.into(),
        })
    });
    let status = CaStatusResponse {
        ca: wanted.first().cloned().unwrap_or_default(),
        previous_ca: wanted.get(1).cloned().unwrap_or_default(),
        servers,
        nodes: nodes.collect::<Result<_, Status>>()?,
    };
    Ok(Observed {
        pem,
        revision,
        status,
    })
}

/// Asks one server which CAs it trusts, and returns its progress.
async fn server_progress(
    membership: &Membership,
    snapshot: &Snapshot,
    Replica { id, address, .. }: Replica,
    wanted: &[String],
) -> CaHolder {
    let transport = membership.transport();
    let is_this_server = id == membership.store().identity().node;
    let trusted = match is_this_server {
        true => Ok(transport.trusted_cas()),
        false => (transport.observe(&Target { id, address }).await).map(|seen| seen.trusted_cas),
    };
    let state = match trusted {
        Err(_) => State::Unreachable,
        // A release that cannot rotate the CA reports no CAs.
        Ok(trusted) if trusted.is_empty() => State::OlderRelease,
        Ok(trusted) => progress(&trusted, wanted),
    };
    let member = roster::find(snapshot, id).ok().flatten();
    CaHolder {
        name: member.map_or_else(|| id.to_string(), |member| member.name),
        state: state.into(),
    }
}

/// Stores the record of the CAs, unless that record has changed since `revision`.
pub(super) async fn write(
    store: &Store,
    pem: AuthorityPem,
    revision: Revision,
) -> Result<(), Status> {
    let txn = Txn::new().with(Change::Put {
        key: Key::from(KEY),
        expect: Expect::At(revision),
        object: encoded(pem).map_err(internal)?,
    });
    match store.commit(txn).await {
        Ok(_) => Ok(()),
        Err(CommitError::Conflict(..)) => Err(Status::failed_precondition(
            "the CA was changed at the same time: see `caravel certificate ca`",
        )),
        Err(error) => Err(Status::aborted(format!(
            "{error}; `caravel certificate ca` shows whether it took effect"
        ))),
    }
}

pub(super) fn internal(error: impl Into<anyhow::Error>) -> Status {
    Status::internal(caravel_client::describe(&error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use State::{Current, MustRejoin, OldCertificates, OlderRelease, TrustsOldCa, Unreachable};

    fn status(previous: &str, server: State, node: State) -> CaStatusResponse {
        let holder = |state: State| CaHolder {
            name: "a".into(),
            state: state.into(),
        };
        CaStatusResponse {
            ca: "new".into(),
            previous_ca: previous.into(),
            servers: vec![holder(Current), holder(server)],
            nodes: vec![holder(node)],
        }
    }

    fn assert_refusal(result: Result<(), String>, refusal: Option<&str>) {
        match (result, refusal) {
            (Ok(()), None) => {}
            (Err(why), Some(part)) if why.contains(part) => {}
            (result, _) => panic!("{result:?}, expected {refusal:?}"),
        }
    }

    #[test]
    fn a_rotation_starts_only_if_every_server_is_current() {
        for (previous, server, refusal) in [
            ("", Current, None),
            ("old", Current, Some("in progress")),
            ("", OlderRelease, Some("Upgrade them")),
            ("", Unreachable, Some("unreachable")),
            ("", TrustsOldCa, Some("not switched")),
        ] {
            assert_refusal(may_start(&status(previous, server, Current)), refusal);
        }
    }

    #[test]
    fn the_old_ca_is_dropped_when_nobody_needs_it() {
        for (previous, server, node, locks_out_caller, force, refusal) in [
            ("old", Current, Current, false, false, None),
            ("", Current, Current, false, true, Some("no CA rotation")),
            ("old", Current, OldCertificates, false, false, Some("nodes")),
            ("old", Current, MustRejoin, false, false, Some("cas=new")),
            ("old", Current, Current, true, false, Some("your own")),
            // `force` overrides the checks of the nodes and the caller, but not of the servers.
            ("old", Current, OldCertificates, true, true, None),
            ("old", Unreachable, Current, false, true, Some("servers")),
            (
                "old",
                OldCertificates,
                Current,
                false,
                true,
                Some("servers"),
            ),
        ] {
            let status = status(previous, server, node);
            assert_refusal(may_finish(&status, locks_out_caller, force), refusal);
        }
    }

    #[test]
    fn progress_follows_from_the_trusted_cas() {
        let list = |text: &str| Vec::from_iter(text.split(',').map(str::to_owned));
        for (trusted, wanted, expected) in [
            ("old", "new,old", OldCertificates),
            ("new,old", "new,old", Current),
            ("new", "new,old", Current),
            ("new,old", "new", TrustsOldCa),
            ("", "new", OldCertificates),
        ] {
            assert_eq!(
                progress(&list(trusted), &list(wanted)),
                expected,
                "{trusted}"
            );
        }
    }

    #[test]
    fn a_stock_kubelet_is_current_if_annotated_or_still_ready_after_the_finish() {
        for (trusted, ready, wanted, expected) in [
            ("", "True", "new,old", MustRejoin),
            ("old", "True", "new,old", MustRejoin),
            ("new", "True", "new,old", Current),
            ("", "True", "new", Current),
            ("", "Unknown", "new", MustRejoin),
        ] {
            let node = serde_json::json!({"metadata": {"annotations": {TRUSTED_CAS: trusted}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            let mut node: Node = serde_json::from_value(node).unwrap();
            let info = node
                .status
                .get_or_insert_default()
                .node_info
                .get_or_insert_default();
            "v1.34.3".clone_into(&mut info.kubelet_version);
            let wanted = Vec::from_iter(wanted.split(',').map(str::to_owned));
            assert_eq!(node_state(&node, &wanted), expected, "{trusted} {ready}");
        }
    }
}
