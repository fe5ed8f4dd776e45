//! Streams a snapshot to a client, and meanwhile restores the same bytes as a trial (ADR 95).
//!
//! The client need not have the encryption keys, so only the server can always prove the snapshot.
//! A snapshot counts as the last backup only if it is proven, and the client has received all of it.

use super::{last_backup, verify};
use crate::config::ServerConfig;
use caravel_client::describe;
use caravel_rpc::cluster::v1::{SaveSnapshotResponse, SnapshotInfo};
use caravel_store::Store;
use caravel_store::backup::{self, BackupHead};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

/// Each save takes a thread and scratch space for as long as its client reads.
const MAX_SAVES: usize = 4;

#[derive(Clone)]
pub(crate) struct ManualSnapshots {
    /// The directories for a trial restore, in order of preference.
    scratch: Vec<PathBuf>,
    saves: Arc<Semaphore>,
}

impl ManualSnapshots {
    pub fn new(config: &ServerConfig) -> Self {
        Self {
            scratch: vec![config.data_dir.clone(), config.snapshots()],
            saves: Arc::new(Semaphore::new(MAX_SAVES)),
        }
    }

    /// The first message has the `SnapshotInfo`, and the last one the outcome of the trial.
    pub async fn save(
        &self,
        store: Store,
        created: u64,
    ) -> Result<BoxStream<'static, Result<SaveSnapshotResponse, Status>>, Status> {
        let permit = self.saves.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted("too many snapshots are being saved; try again later")
        })?;
        let saved = caravel_host::offload(store.backup(created, None)).await;
        let (head, pieces) = saved.map_err(|error| Status::unavailable(error.to_string()))?;
        tracing::info!(revision = head.revision, "a snapshot is being saved");
        let about_bytes = store.status().object_bytes;
        let (client, mut sent) = mpsc::channel(1);
        let (keys, scratch) = (store.keys_dir().to_owned(), self.scratch.clone());
        let trial = caravel_host::try_spawn_blocking(move || {
            let _permit = permit;
            let mut tee = Tee {
                pieces: pieces.map(|piece| piece.to_vec()),
                unread: Cursor::default(),
                client,
            };
            let unproven = match backup::read(&mut tee, &keys) {
                Ok(backup) => {
                    verify::run_trial_restore(about_bytes, backup, &scratch, &mut |_| Ok(()))?
                        .unproven
                }
                // The snapshot has the key from memory, so it matters most if the file is lost.
                Err(error) => Some(format!(
                    "the keys in {} cannot read it: {error}",
                    keys.display()
                )),
            };
            io::copy(&mut tee, &mut io::sink())?;
            anyhow::Ok(unproven)
        });
        let mut info = Some(SnapshotInfo {
            cluster: head.cluster.clone(),
            revision: head.revision,
            objects: head.objects,
            created: head.created,
            about_bytes,
        });
        let messages = stream::poll_fn(move |context| sent.poll_recv(context)).map(move |piece| {
            Ok(SaveSnapshotResponse {
                info: info.take(),
                piece,
                ..SaveSnapshotResponse::default()
            })
        });
        let last = async move {
            let outcome = trial.await.unwrap_or_else(|panic| Err(panic.into()));
            conclude(&store, &head, outcome).await
        };
        Ok(messages.chain(stream::once(last)).boxed())
    }
}

/// Returns the last message. `outcome` has the reason if no trial was possible.
async fn conclude(
    store: &Store,
    head: &BackupHead,
    outcome: anyhow::Result<Option<String>>,
) -> Result<SaveSnapshotResponse, Status> {
    let unproven = outcome.map_err(|error| {
        let why = describe(&error);
        Status::data_loss(format!("the trial restore of the snapshot failed: {why}"))
    })?;
    if unproven.is_none()
        && let Err(error) = last_backup::record(store, head).await
    {
        let why = describe(&error);
        tracing::warn!("the snapshot was saved, but its time was not recorded: {why}");
    }
    Ok(SaveSnapshotResponse {
        proven: unproven.is_none(),
        unproven_reason: unproven.unwrap_or_default(),
        ..SaveSnapshotResponse::default()
    })
}

/// Reads a snapshot's pieces, and sends each to the client first.
struct Tee<I> {
    pieces: I,
    unread: Cursor<Vec<u8>>,
    client: mpsc::Sender<Vec<u8>>,
}

impl<I: Iterator<Item = Vec<u8>>> Read for Tee<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.position() == self.unread.get_ref().len() as u64
            && let Some(piece) = self.pieces.next()
        {
            let sent = self.client.blocking_send(piece.clone());
            sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.unread = Cursor::new(piece);
        }
        self.unread.read(buffer)
    }
}
