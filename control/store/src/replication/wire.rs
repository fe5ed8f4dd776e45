//! The binary format of the messages between replicas. It reuses the encoding of records on disk:
//! [`Out`] writes values, and [`In`] reads them.
//!
//! Every message begins with its version, so that servers of two releases either understand or
//! refuse each other. The tests check each message's encoded length, to catch a changed layout.
//! Authentication is the transport's responsibility.

use caravel_api::{Key, Revision};
use openraft::alias::{SnapshotMetaOf, VoteOf};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::disk::record::{self, In, Out, RecordError};
use crate::objects::txn::Committed;
use crate::raft::transport::AppendResponse;
use crate::raft::{Batch, LogId, NOBODY, Outcomes, Refusal, TypeConfig, Vote};
use crate::replication::required_level;

/// A message between replicas.
pub trait Wire: Sized {
    /// The newest version of this message that can be decoded.
    const NEWEST: u8 = record::VERSION;
    /// The oldest version that can express this message, so that older servers can read it.
    fn version(&self) -> u8 {
        record::VERSION
    }

    fn put(&self, out: &mut Out);
    fn take(input: &mut In<'_>) -> Result<Self, RecordError>;
}

/// Encodes a message, with its version first.
pub fn encode<T: Wire>(message: &T) -> Vec<u8> {
    let mut out = Out::of(message.version());
    message.put(&mut out);
    out.0
}

/// Decodes a message.
///
/// # Errors
/// The version is unknown to this release, or the bytes are malformed.
pub fn decode<T: Wire>(bytes: &[u8]) -> Result<T, RecordError> {
    // Read the version, and refuse any above `NEWEST`.
    let (_, mut input) = In::up_to(T::NEWEST, bytes)?;
    let message = T::take(&mut input)?;
    input.end()?;
    Ok(message)
}

impl Wire for AppendEntriesRequest<TypeConfig> {
    fn put(&self, out: &mut Out) {
        out.vote(&self.vote);
        out.optional_log_id(&self.prev_log_id);
        out.optional_log_id(&self.leader_commit);
        out.u32(self.entries.len());
        for entry in &self.entries {
            out.bytes(&record::log_entry(entry));
        }
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        let (vote, prev_log_id, leader_commit) = (
            input.vote()?,
            input.optional_log_id()?,
            input.optional_log_id()?,
        );
        let mut entries = Vec::new();
        for _ in 0..input.u32()? {
            entries.push(record::read_log_entry(input.bytes()?)?);
        }
        Ok(Self {
            vote,
            prev_log_id,
            entries,
            leader_commit,
        })
    }
}

impl Wire for AppendResponse {
    fn put(&self, out: &mut Out) {
        match self {
            Self::Success => out.u8(0),
            Self::PartialSuccess(id) => {
                out.u8(1);
                out.optional_log_id(id);
            }
            Self::Conflict => out.u8(2),
            Self::HigherVote(vote) => {
                out.u8(3);
                out.vote(vote);
            }
        }
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(match input.u8()? {
            0 => Self::Success,
            1 => Self::PartialSuccess(input.optional_log_id()?),
            2 => Self::Conflict,
            3 => Self::HigherVote(input.vote()?),
            _ => return Err(RecordError::Malformed),
        })
    }
}

impl Wire for AppendResult<TypeConfig> {
    fn put(&self, out: &mut Out) {
        match self {
            Ok(id) => {
                out.u8(0);
                out.optional_log_id(id);
            }
            Err(AppendError::Conflict { log_id, hint: _ }) => {
                out.u8(1);
                out.log_id(log_id);
            }
            Err(AppendError::HigherVote(vote)) => {
                out.u8(2);
                out.vote(vote);
            }
        }
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(match input.u8()? {
            0 => Ok(input.optional_log_id()?),
            1 => Err(AppendError::Conflict {
                log_id: input.log_id()?,
                hint: None,
            }),
            2 => Err(AppendError::HigherVote(input.vote()?)),
            _ => return Err(RecordError::Malformed),
        })
    }
}

impl Wire for VoteRequest<TypeConfig> {
    fn put(&self, out: &mut Out) {
        out.vote(&self.vote);
        out.optional_log_id(&self.last_log_id);
        out.u8(self.leadership_transfer_from.is_some().into());
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        let vote = input.vote()?;
        // The message says only whether the vote is for a leadership transfer, while openraft wants
        // the vote of the leader that began the transfer. That leader had the previous term. Its ID
        // is not needed, so the placeholder `NOBODY` is used.
        let from = Vote::new_committed(vote.leader_id.term.saturating_sub(1), NOBODY);
        Ok(Self {
            vote,
            last_log_id: input.optional_log_id()?,
            leadership_transfer_from: (input.u8()? != 0).then_some(from),
        })
    }
}

impl Wire for VoteResponse<TypeConfig> {
    fn put(&self, out: &mut Out) {
        out.vote(&self.vote);
        out.u8(self.vote_granted.into());
        out.optional_log_id(&self.last_log_id);
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(Self {
            vote: input.vote()?,
            vote_granted: input.u8()? != 0,
            last_log_id: input.optional_log_id()?,
        })
    }
}

/// The message that precedes a snapshot's frames.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotHead {
    /// The leader's vote.
    pub vote: VoteOf<TypeConfig>,
    pub meta: SnapshotMetaOf<TypeConfig>,
}

impl Wire for SnapshotHead {
    fn put(&self, out: &mut Out) {
        out.vote(&self.vote);
        out.optional_log_id(&self.meta.last_log_id);
        out.bytes(
            &serde_json::to_vec(&self.meta.last_membership)
                .expect("a membership is maps of numbers and text"),
        );
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(Self {
            vote: input.vote()?,
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: input.optional_log_id()?,
                last_membership: serde_json::from_slice(input.bytes()?)?,
            },
        })
    }
}

impl Wire for SnapshotResponse<TypeConfig> {
    fn put(&self, out: &mut Out) {
        out.vote(&self.vote);
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(Self {
            vote: input.vote()?,
        })
    }
}

impl Wire for TransferLeaderRequest<TypeConfig> {
    fn put(&self, out: &mut Out) {
        out.vote(self.from_leader());
        out.u64(*self.to_node_id());
        out.optional_log_id(&self.last_log_id().copied());
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(Self::new(
            input.vote()?,
            input.u64()?,
            input.optional_log_id()?,
        ))
    }
}

impl Wire for TransferLeaderResponse<TypeConfig> {
    fn put(&self, out: &mut Out) {
        match self {
            Ok(()) => out.u8(0),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                out.u8(1);
                out.vote(expected);
                out.vote(actual);
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                out.u8(2);
                out.optional_log_id(expected);
                out.optional_log_id(actual);
            }
        }
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        Ok(match input.u8()? {
            0 => Ok(()),
            1 => Err(TransferLeaderError::VoteChanged {
                expected: input.vote()?,
                actual: input.vote()?,
            }),
            2 => Err(TransferLeaderError::LogNotFlushed {
                expected: input.optional_log_id()?,
                actual: input.optional_log_id()?,
            }),
            _ => return Err(RecordError::Malformed),
        })
    }
}

/// The proposed writes that share one log entry.
impl Wire for Batch {
    const NEWEST: u8 = record::VERSION_2;

    fn version(&self) -> u8 {
        // The version follows from the feature level that the batch's changes need.
        record::version(required_level::of_batch(self))
    }

    fn put(&self, out: &mut Out) {
        out.proposals(self);
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        input.proposals()
    }
}

/// The result of each proposal of a [`Batch`], in order.
impl Wire for Outcomes {
    fn put(&self, out: &mut Out) {
        out.u32(self.0.len());
        for outcome in &self.0 {
            match outcome {
                Ok(committed) => {
                    out.u8(0);
                    out.u64(committed.revision.0);
                    out.u32(committed.revisions.len());
                    committed
                        .revisions
                        .iter()
                        .for_each(|revision| out.u64(revision.0));
                }
                Err(Refusal::Conflict(key, revision)) => {
                    out.u8(1);
                    out.bytes(key.as_bytes());
                    out.u64(revision.0);
                }
                Err(Refusal::Deposed) => out.u8(2),
            }
        }
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        let mut outcomes = Vec::new();
        for _ in 0..input.u32()? {
            outcomes.push(match input.u8()? {
                0 => {
                    let revision = Revision(input.u64()?);
                    let mut revisions = Vec::new();
                    for _ in 0..input.u32()? {
                        revisions.push(Revision(input.u64()?));
                    }
                    Ok(Committed {
                        revision,
                        revisions,
                    })
                }
                1 => Err(Refusal::Conflict(
                    Key::from(input.text()?),
                    Revision(input.u64()?),
                )),
                2 => Err(Refusal::Deposed),
                _ => return Err(RecordError::Malformed),
            });
        }
        Ok(Outcomes(outcomes))
    }
}

/// A read index: the entry that a replica must have applied.
impl Wire for Option<LogId> {
    fn put(&self, out: &mut Out) {
        out.optional_log_id(self);
    }

    fn take(input: &mut In<'_>) -> Result<Self, RecordError> {
        input.optional_log_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::txn::{Change, Epoch, Expect, Txn};
    use crate::raft::{Command, Proposal};
    use crate::replication::splice::Splice;
    use openraft::impls::leader_id_adv::LeaderId;
    use openraft::{Entry, EntryPayload, Membership};
    use std::collections::BTreeSet;
    use std::sync::Arc;

    const COMMITTED: bool = true;
    const UNCOMMITTED: bool = false;

    fn vote(term: u64, committed: bool) -> VoteOf<TypeConfig> {
        VoteOf::<TypeConfig> {
            leader_id: LeaderId { term, node_id: 2 },
            committed,
        }
    }

    fn id(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId {
                term: 5,
                node_id: 2,
            },
            index,
        }
    }

    fn batch() -> Batch {
        let delete = Change::Delete {
            key: Key::from("/registry/core/pods/a/b"),
            expect: Expect::At(Revision(7)),
        };
        Batch(Arc::new(vec![Proposal {
            epoch: Some(Epoch { term: 5, node: 2 }),
            txn: Txn::new().with(delete),
        }]))
    }

    /// Encodes a message, and returns it decoded again. Checks that it has version 1 and `length`
    /// bytes, because a changed layout needs a new version, and that any other length is refused.
    fn assert_round_trip<T: Wire>(message: &T, length: usize) -> T {
        let bytes = encode(message);
        assert_eq!((bytes[0], bytes.len()), (1, length));
        for cut in 0..bytes.len() {
            assert!(decode::<T>(&bytes[..cut]).is_err(), "cut at {cut}");
        }
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(decode::<T>(&longer).is_err());
        let again = decode::<T>(&bytes).unwrap();
        assert_eq!(encode(&again), bytes);
        again
    }

    #[test]
    fn messages_round_trip_and_their_lengths_are_pinned() {
        let append = AppendEntriesRequest {
            vote: vote(5, COMMITTED),
            prev_log_id: Some(id(3)),
            leader_commit: None,
            entries: vec![
                Entry {
                    log_id: id(4),
                    payload: EntryPayload::Blank,
                },
                Entry {
                    log_id: id(5),
                    payload: EntryPayload::Normal(Command::Batch(batch())),
                },
            ],
        };
        let again = assert_round_trip(&append, 170);
        assert_eq!(again.entries.len(), 2);
        assert_eq!(again.prev_log_id, Some(id(3)));
        for (response, length) in [
            (AppendResponse::Success, 2),
            (AppendResponse::PartialSuccess(Some(id(1))), 27),
            (AppendResponse::Conflict, 2),
            (AppendResponse::HigherVote(vote(6, UNCOMMITTED)), 19),
        ] {
            assert_eq!(assert_round_trip(&response, length), response);
        }
        let streamed: [(AppendResult<TypeConfig>, usize); 3] = [
            (Ok(Some(id(1))), 27),
            (
                Err(AppendError::Conflict {
                    log_id: id(2),
                    hint: None,
                }),
                26,
            ),
            (Err(AppendError::HigherVote(vote(9, COMMITTED))), 19),
        ];
        for (response, length) in streamed {
            assert_eq!(assert_round_trip(&response, length), response);
        }
        let mut vote_request = VoteRequest::new(vote(8, UNCOMMITTED), Some(id(2)));
        vote_request.leadership_transfer_from = Some(Vote::new_committed(7, NOBODY));
        assert_eq!(assert_round_trip(&vote_request, 44), vote_request);
        let vote_response = VoteResponse::new(vote(8, UNCOMMITTED), None, true);
        assert_eq!(assert_round_trip(&vote_response, 20), vote_response);
        let head = SnapshotHead {
            vote: vote(5, COMMITTED),
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: Some(id(9)),
                last_membership: crate::raft::Membership::new(
                    Some(id(1)),
                    Membership::new_with_defaults(vec![BTreeSet::from([1])], []),
                ),
            },
        };
        let length = encode(&head).len();
        assert_eq!(assert_round_trip(&head, length), head);
        let transfer: TransferLeaderResponse<TypeConfig> =
            Err(TransferLeaderError::LogNotFlushed {
                expected: Some(id(1)),
                actual: None,
            });
        assert_eq!(assert_round_trip(&transfer, 28), transfer);
        let outcomes = Outcomes(vec![
            Ok(Committed {
                revision: Revision(4),
                revisions: vec![Revision(3), Revision(4)],
            }),
            Err(Refusal::Conflict(Key::from("/a"), Revision(1))),
            Err(Refusal::Deposed),
        ]);
        assert_eq!(assert_round_trip(&outcomes, 50), outcomes);
    }

    #[test]
    fn a_message_has_the_oldest_version_that_can_express_it() {
        assert_eq!(encode(&batch())[0], 1);
        // A splice is an update in the form of a delta, which needs version 2.
        let txn = Txn::new().with(Change::Splice {
            key: Key::from("/registry/core/pods/a/b"),
            at: Revision(7),
            splice: Splice {
                prefix_len: 3,
                suffix_len: 4,
                middle: "m".into(),
            },
        });
        let spliced = Batch(Arc::new(vec![Proposal { epoch: None, txn }]));
        let bytes = encode(&spliced);
        assert_eq!(bytes[0], 2);
        assert_eq!(encode(&decode::<Batch>(&bytes).unwrap()), bytes);
        // Each entry has its own version, so the enclosing request stays readable for every release.
        let append = AppendEntriesRequest {
            vote: vote(5, COMMITTED),
            prev_log_id: None,
            leader_commit: None,
            entries: vec![Entry {
                log_id: id(5),
                payload: EntryPayload::Normal(Command::Batch(spliced)),
            }],
        };
        let mut bytes = encode(&append);
        assert_eq!(bytes[0], 1);
        let entry_start = bytes.len() - encode_entry(&append).len();
        assert_eq!(bytes[entry_start], 2);
        // A later release's version is reported as newer, not as corrupt.
        bytes[entry_start] = 3;
        let error = decode::<AppendEntriesRequest<TypeConfig>>(&bytes).unwrap_err();
        assert!(error.is_newer(), "{error}");
    }

    fn encode_entry(append: &AppendEntriesRequest<TypeConfig>) -> Vec<u8> {
        record::log_entry(&append.entries[0])
    }

    #[test]
    fn another_version_is_refused() {
        assert!(matches!(
            decode::<Option<LogId>>(&[2, 0]),
            Err(RecordError::Version(2))
        ));
    }
}
