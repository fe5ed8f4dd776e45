//! Admits, promotes and removes servers, and transfers the leadership. Any server accepts such a
//! request. [`Membership`] repeats these steps until a leader has responded or 20 s have passed:
//!
//! 1. It tries the change on this server (`LocalMembership`), which works only on the leader.
//! 2. On `NotLeader`, it forwards the request to the leader, if one is known.
//! 3. If no leader is known or the leader is unavailable, it pauses.
//!
//! Admission and removal change both the Raft membership and the *roster*, the datastore's record
//! of every server that has ever joined.

use crate::call::refuses;
use crate::client::GrpcTransport;
use crate::roster::{self, Member, RosterError};
use caravel_rpc::peer::v1::change_request::Change;
use caravel_rpc::peer::v1::{AdmitRequest, ChangeRequest};
use caravel_store::{MemberError, Store, Target};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

/// How long a new server may take to catch up. After that it remains a learner.
const CATCH_UP: Duration = Duration::from_secs(60);
/// How long a change waits for a leader, and for a leadership transfer to finish.
const LEADER_WITHIN: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The ID that the peer protocol uses where no server is named.
const NO_SERVER: u64 = 0;

/// Why the membership was not changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("this server is not the leader")]
    NotLeader,
    #[error("no leader was reached: {0}")]
    Unreached(String),
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Roster(#[from] RosterError),
    #[error("the outcome is unknown: {0}. Check `caravel member list`")]
    Unsettled(String),
}

impl From<MemberError> for MembershipError {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::NotLeader(_) => Self::NotLeader,
            MemberError::Unsettled(why) => Self::Unsettled(why),
            other => Self::Refused(other.to_string()),
        }
    }
}

impl From<Status> for MembershipError {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::Unavailable => Self::Unreached(status.message().to_owned()),
            // The peer rejects this server or the request, so the change was not made.
            code if refuses(&status) || code == Code::InvalidArgument => {
                Self::Refused(status.message().to_owned())
            }
            _ => Self::Unsettled(status.message().to_owned()),
        }
    }
}

/// The result of admitting a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admission {
    /// False if the server is still a learner, because it has not caught up yet.
    pub voter: bool,
}

/// Changes the membership from any server: locally on the leader, and by forwarding elsewhere.
#[derive(Clone)]
pub struct Membership {
    store: Store,
    transport: Arc<GrpcTransport>,
}

/// Membership changes that this server makes as the leader.
pub(crate) struct LocalMembership<'a> {
    store: &'a Store,
}

impl Membership {
    #[must_use]
    pub fn new(store: Store, transport: Arc<GrpcTransport>) -> Self {
        Self { store, transport }
    }

    /// This server's store.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The transport to the other servers.
    #[must_use]
    pub fn transport(&self) -> &GrpcTransport {
        &self.transport
    }

    /// The operations that run on this server. Each fails with `NotLeader` unless it is the leader.
    pub(crate) fn local(&self) -> LocalMembership<'_> {
        LocalMembership { store: &self.store }
    }

    /// Adds a server as a learner, and as a voter once it has caught up.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn admit(&self, member: Member) -> Result<Admission, MembershipError> {
        let deadline = Instant::now() + LEADER_WITHIN;
        loop {
            match self.local().admit(&member).await {
                Err(MembershipError::NotLeader) => {}
                result => return result,
            }
            if let Some(leader) = self.remote_leader() {
                let request = AdmitRequest {
                    id: member.id,
                    incarnation: member.incarnation,
                    name: member.name.clone(),
                    peer_address: member.peer_address.clone(),
                    api_url: member.api_url.clone(),
                    supports: member.supports,
                };
                match self.transport.admit(&leader, request).await {
                    Err(status) if status.code() == Code::Unavailable => {}
                    Ok(response) => {
                        return Ok(Admission {
                            voter: response.voter,
                        });
                    }
                    Err(status) => return Err(status.into()),
                }
            }
            pause_before_retry(deadline).await?;
        }
    }

    /// Removes a server permanently. Its ID is never reused.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        self.change(Change::Remove(id)).await.map(|_| ())
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn promote(&self, id: u64) -> Result<(), MembershipError> {
        self.change(Change::Promote(id)).await.map(|_| ())
    }

    /// Transfers the leadership to `to`, or to the reachable voter with the longest log. Returns
    /// the new leader's ID.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn lead(&self, to: Option<u64>) -> Result<u64, MembershipError> {
        self.change(Change::Lead(to.unwrap_or(NO_SERVER))).await
    }

    /// Makes the change locally or through the leader. Returns the new leader's ID for `Lead`, and
    /// otherwise `NO_SERVER`.
    async fn change(&self, change: Change) -> Result<u64, MembershipError> {
        let deadline = Instant::now() + LEADER_WITHIN;
        loop {
            let local = self.local();
            let local_result = match change {
                Change::Remove(id) => local.remove(id).await.map(|()| NO_SERVER),
                Change::Promote(id) => local.promote(id).await.map(|()| NO_SERVER),
                Change::Lead(NO_SERVER) => local.lead(None).await,
                Change::Lead(to) => local.lead(Some(to)).await,
            };
            match local_result {
                Err(MembershipError::NotLeader) => {}
                result => return result,
            }
            if let Some(leader) = self.remote_leader() {
                let request = ChangeRequest {
                    change: Some(change),
                };
                match self.transport.change(&leader, request).await {
                    Err(status) if status.code() == Code::Unavailable => {}
                    Ok(response) => return Ok(response.leader),
                    Err(status) => return Err(status.into()),
                }
            }
            pause_before_retry(deadline).await?;
        }
    }

    /// Returns the leader, unless this server is the leader or none is known.
    #[must_use]
    pub fn remote_leader(&self) -> Option<Target> {
        let leader = self.store.members().leader()?;
        (leader.id != self.store.identity().node).then_some(leader)
    }
}

async fn pause_before_retry(deadline: Instant) -> Result<(), MembershipError> {
    if Instant::now() >= deadline {
        return Err(MembershipError::Unreached(
            "there is no leader with a quorum".into(),
        ));
    }
    sleep(RETRY_PAUSE).await;
    Ok(())
}

/// Converts the error of an admission. A conflict with another membership change (`Busy`) becomes
/// the retryable `Unreached`, because a joining server would exit on `Refused`.
fn admission_error(error: MemberError) -> MembershipError {
    match error {
        MemberError::Busy => MembershipError::Unreached(error.to_string()),
        error => error.into(),
    }
}

/// Converts a temporary failure to `Unreached`, so that the joining server retries.
fn roster_write_error(error: RosterError) -> MembershipError {
    match error {
        RosterError::Busy | RosterError::NoQuorum(_) | RosterError::Commit(_) => {
            MembershipError::Unreached(error.to_string())
        }
        error => error.into(),
    }
}

impl LocalMembership<'_> {
    fn ensure_leader(&self) -> Result<(), MembershipError> {
        match self.store.leadership().borrow().as_ref() {
            Some(_) => Ok(()),
            None => Err(MembershipError::NotLeader),
        }
    }

    /// Records the server on the roster, adds it to Raft as a learner, and promotes it to a voter
    /// if it catches up within `CATCH_UP`.
    pub async fn admit(&self, member: &Member) -> Result<Admission, MembershipError> {
        self.ensure_leader()?;
        let store = self.store;
        // Refuse a server whose release cannot read the log entry formats that the cluster uses.
        store.check_supports_level(member.id, member.supports())?;
        roster::write(store, member)
            .await
            .map_err(roster_write_error)?;
        let members = store.members();
        store
            .admit(member.id, &member.peer_address, member.supports())
            .await
            .map_err(admission_error)?;
        tracing::info!(server = member.id, name = %member.name, "admitted as a learner");
        match members.promote(member.id, Instant::now() + CATCH_UP).await {
            Ok(()) => {
                tracing::info!(server = member.id, "promoted to voter");
                Ok(Admission { voter: true })
            }
            Err(MemberError::Behind(_)) => Ok(Admission { voter: false }),
            Err(error) => Err(admission_error(error)),
        }
    }

    pub async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        self.ensure_leader()?;
        let store = self.store;
        if id == store.identity().node {
            // A leader does not remove itself, since it could not report the result. It transfers
            // the leadership, and `NotLeader` makes the caller send the removal to the new leader.
            self.lead(None).await?;
            return Err(MembershipError::NotLeader);
        }
        match store.members().remove(id).await {
            Ok(()) => {}
            // The server is on the roster but not in the Raft membership. Either it reserved an ID
            // and was never admitted, or it was removed by a call whose response was lost.
            Err(MemberError::Unknown(_)) if is_on_roster(store, id)? => {}
            Err(error) => return Err(error.into()),
        }
        roster::remove(store, id).await?;
        tracing::info!(server = id, "removed");
        Ok(())
    }

    pub async fn promote(&self, id: u64) -> Result<(), MembershipError> {
        self.ensure_leader()?;
        let members = self.store.members();
        Ok(members.promote(id, Instant::now() + CATCH_UP).await?)
    }

    pub async fn lead(&self, to: Option<u64>) -> Result<u64, MembershipError> {
        self.ensure_leader()?;
        let members = self.store.members();
        Ok(members.transfer(to, Instant::now() + LEADER_WITHIN).await?)
    }
}

fn is_on_roster(store: &Store, id: u64) -> Result<bool, RosterError> {
    Ok(roster::find(&store.snapshot(), id)?.is_some())
}
