//! Helpers for the responses of the gRPC service that lists the cluster's Raft members.

use caravel_rpc::cluster::v1::Member;
use caravel_rpc::cluster::v1::member::Role;

/// Whether `member` is a current server: a voter or a learner.
pub fn is_voter_or_learner(member: &Member) -> bool {
    matches!(member.role(), Role::Voter | Role::Learner)
}

/// Converts a gRPC error into one that shows its message and code.
pub fn refused(status: &tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{} ({:?})", status.message(), status.code())
}
