//! A simulated database, which runs in every container whose command is `commit`. It appends to a
//! log on a shared volume, and assumes that it is the only writer. The simulation uses it to check
//! that a failover never leaves two writers or loses a commit.
//!
//! The danger is a late write from a dead process, which would overwrite a commit of the next
//! writer. As with NFS, a write waits in the file system's client until the storage is reachable,
//! even after the process has died. Only aborting that client discards the write.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use caravel_runtime::ContainerSpec;
use caravel_volumes::{FakeMounter, ShareState};

use crate::host::system::now;
use crate::node::processes::{Process, Processes};

pub const PROGRAM: &str = "commit";
/// The name of the log file in the volume.
pub const LOG: &str = "log";

#[derive(Default)]
pub struct Database {
    /// The log up to the last acknowledged commit. Each commit is one byte: its writer's number.
    acknowledged: Vec<u8>,
    /// The database's processes that are running, or that have died with a write still queued.
    writers: Vec<Writer>,
    /// How often the database has started, which gives each writer its number.
    starts: u8,
}

struct Writer {
    number: u8,
    container: String,
    node: u64,
    mounter: Arc<FakeMounter>,
    /// The ID of the file system client that serves its volume, and the volume's directory.
    share: Option<(u64, PathBuf)>,
    /// The log offset of the write that is queued in the file system client, if any.
    queued: Option<usize>,
    committed_at: Option<Duration>,
}

impl Database {
    pub fn start(&mut self, spec: &ContainerSpec, node: u64, mounter: Arc<FakeMounter>) {
        self.starts = self.starts.wrapping_add(1);
        let mut mounts = spec.mounts.iter();
        self.writers.push(Writer {
            number: self.starts,
            container: spec.id.clone(),
            node,
            share: mounts.find_map(|mount| mounter.share_at(&mount.source)),
            mounter,
            queued: None,
            committed_at: None,
        });
    }

    pub fn power_off(&mut self, node: u64) {
        self.writers.retain(|writer| writer.node != node);
    }

    /// The node on which the database has committed within the last second.
    pub fn recent_commit_node(&self) -> Option<u64> {
        let is_recent = |at| now() - at <= Duration::from_secs(1);
        let mut writers = self.writers.iter();
        let writer = writers.find(|writer| writer.committed_at.is_some_and(is_recent))?;
        Some(writer.node)
    }

    /// Fails if two writers are running.
    pub fn check_single_writer(&self, processes: &Processes) -> anyhow::Result<()> {
        let writers = self.writers.iter();
        let mut running = writers.filter_map(|writer| processes.running.get(&writer.container));
        if let (Some(one), Some(other)) = (running.next(), running.next()) {
            let describe = |process: &Process| format!("{} on node-{}", process.pod, process.node);
            bail!("{} and {} both write", describe(one), describe(other));
        }
        Ok(())
    }

    /// Lets each writer take one step, the oldest first. Fails if an acknowledged commit is lost.
    /// `storage_lost_until` says, by node, until when the storage is unreachable.
    pub fn advance(
        &mut self,
        processes: &Processes,
        storage_lost_until: &BTreeMap<u64, Duration>,
    ) -> anyhow::Result<()> {
        let has_process = |writer: &Writer| processes.running.contains_key(&writer.container);
        self.writers
            .retain(|writer| has_process(writer) || writer.queued.is_some());
        for writer in &mut self.writers {
            let node = writer.node;
            let is_reachable = storage_lost_until
                .get(&node)
                .is_none_or(|until| *until <= now());
            let is_running = has_process(writer);
            writer
                .advance(&mut self.acknowledged, is_running, is_reachable)
                .with_context(|| format!("the writer on node-{node}"))?;
        }
        Ok(())
    }
}

impl Writer {
    /// Completes the queued write if the storage is reachable, and queues the next one if the
    /// process is still running.
    fn advance(
        &mut self,
        acknowledged: &mut Vec<u8>,
        is_running: bool,
        is_reachable: bool,
    ) -> anyhow::Result<()> {
        let (client, directory) = self.share.as_ref().context("its volume is not mounted")?;
        let path = directory.join(LOG);
        match self.mounter.share_state(*client) {
            // The queued write keeps waiting for the storage.
            ShareState::Live if !is_reachable => return Ok(()),
            ShareState::Live => {}
            // An unmount does not discard a dead process's queued write, which is completed below.
            ShareState::Unmounted => ensure!(!is_running, "its volume was unmounted"),
            // Aborting the client discards the queued write.
            ShareState::Aborted => {
                self.queued = None;
                return Ok(());
            }
        }
        let queued_offset = self.queued.take();
        if let Some(offset) = queued_offset {
            let mut options = File::options();
            let log = options.write(true).create(true).truncate(false).open(&path);
            log.and_then(|log| log.write_all_at(&[self.number], offset as u64))
                .context("write to the log")?;
        }
        let log = fs::read(&path).unwrap_or_default();
        ensure!(
            log.starts_with(acknowledged),
            "the log no longer has all {} acknowledged commits",
            acknowledged.len()
        );
        // Only a live process acknowledges its write as a commit. Its next write goes to the
        // current end of the log.
        if is_running {
            self.queued = Some(log.len());
            if queued_offset.is_some() {
                self.committed_at = Some(now());
                *acknowledged = log;
            }
        }
        Ok(())
    }
}
