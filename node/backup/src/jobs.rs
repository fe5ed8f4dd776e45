//! Runs the backup, restore and move jobs that the control plane's leader sends to this node, one
//! at a time for each volume. A new job cancels the volume's running job, which a former leader may
//! have started.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use caravel_backup::job::{Job, MAX_LISTED, Outcome, Work};
use caravel_runtime::cgroup::Hierarchy;
use parking_lot::Mutex;

use crate::context::{Context, Control, Node, POLL};
use crate::error::JobError;
use crate::group::{Group, JOIN_TIMEOUT, Member, PauseLock};
use crate::program::process;
use crate::restic::Restic;
use crate::restic::snapshot::Snapshot;
use crate::volume::pause;
use crate::{backup, copy, restic, verify};

/// The limit on concurrent jobs. Further jobs wait. The backups of one pod's volumes count as one
/// job, because they wait for each other.
const MAX_JOBS: usize = 4;
/// A backup or a verification starts only while fewer than this many jobs run. Both can take hours,
/// so they leave one slot free for a restore or a move, during which the volume's pods are stopped.
const MAX_JOBS_BEFORE_BACKUP: usize = MAX_JOBS - 1;

#[derive(Default)]
pub struct Jobs {
    /// The running jobs, by the volume's name. A listing of backups has a key of its own.
    running: Mutex<BTreeMap<String, Running>>,
    pausing: PauseLock,
}

struct Running {
    control: Arc<Control>,
    group: Arc<Group>,
}

/// A job's entry in `Jobs::running`, with its key. Dropping it removes the entry.
struct Slot<'a> {
    jobs: &'a Jobs,
    key: String,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.jobs.running.lock().remove(&self.key);
    }
}

impl Jobs {
    /// Runs a job on this thread. `archive` is the pipe that an export writes or an import reads.
    /// Through `control`, the caller can cancel the job and read its progress.
    ///
    /// # Errors
    /// The job failed or was cancelled. The volume is unchanged.
    pub fn run(
        &self,
        node: &Node,
        job: &Job,
        archive: OwnedFd,
        control: &Arc<Control>,
    ) -> Result<Outcome, JobError> {
        let (_slot, member) = self.admit(job, control)?;
        let context = Context {
            node,
            volume: &job.volume,
            control,
            member: &member,
            pausing: &self.pausing,
        };
        let result = dispatch(&context, &job.work, archive);
        control.check_cancelled()?;
        result
    }

    /// Cleans up after a restart: thaws frozen pods, and removes leftover scratch files and
    /// cgroups. A backup freezes pods, and they stay frozen if the process that should thaw them is
    /// killed with the daemon.
    pub fn recover(&self, node: &Node) {
        let member = Member::alone("");
        let permit = loop {
            match self.pausing.try_acquire(&member) {
                Some(permit) => break permit,
                None => std::thread::sleep(POLL),
            }
        };
        pause::thaw_all(&node.run_dir);
        drop(permit);
        let running = self.running.lock();
        if running.is_empty() {
            let _ = std::fs::remove_dir_all(restic::scratch_directories(node));
            let _ = Hierarchy::detect().remove(&process::cgroups(node));
        }
    }

    fn admit(&self, job: &Job, control: &Arc<Control>) -> Result<(Slot<'_>, Member), JobError> {
        let key = match job.work {
            Work::List { .. } => format!("{}/list", job.volume.name),
            _ => job.volume.name.clone(),
        };
        loop {
            control.check_cancelled()?;
            let mut running = self.running.lock();
            if let Some(earlier) = running.get(&key) {
                earlier.control.cancel();
            } else if let Some(member) = try_start(&running, &job.volume.name, &job.work) {
                let entry = Running {
                    control: control.clone(),
                    group: member.group(),
                };
                running.insert(key.clone(), entry);
                control.set_progress("starting");
                return Ok((Slot { jobs: self, key }, member));
            }
            drop(running);
            control.set_progress("waiting for the node's other jobs");
            std::thread::sleep(POLL);
        }
    }
}

/// Joins the running group that waits for this job, or else starts a group if there is room.
fn try_start(running: &BTreeMap<String, Running>, volume: &str, work: &Work) -> Option<Member> {
    let mut others = BTreeSet::new();
    if let Work::Backup { together_with, .. } = work {
        others.clone_from(together_with);
        let joined = running
            .values()
            .find_map(|job| Member::join(&job.group, volume, &others));
        if joined.is_some() {
            return joined;
        }
    }
    let groups = BTreeSet::from_iter(running.values().map(|job| Arc::as_ptr(&job.group)));
    (groups.len() < limit(work)).then(|| Member::first(volume, &others, JOIN_TIMEOUT))
}

/// A job starts only while fewer than this many are running.
fn limit(work: &Work) -> usize {
    match work {
        // An import holds its slot while it waits for an export, so limiting exports could
        // deadlock. `Find` and `RemoveEmpty` finish at once, and a new volume waits for `Probe`.
        Work::Export | Work::Find | Work::RemoveEmpty | Work::Probe { .. } => usize::MAX,
        Work::Backup { .. } | Work::Verify { .. } => MAX_JOBS_BEFORE_BACKUP,
        _ => MAX_JOBS,
    }
}

fn dispatch(context: &Context<'_>, work: &Work, archive: OwnedFd) -> Result<Outcome, JobError> {
    match work {
        Work::Backup {
            repository,
            retention,
            max_pause,
            has_backups,
            read_data,
            saves_all_files,
            together_with: _,
        } => {
            let settings = backup::Settings {
                retention: *retention,
                max_pause: *max_pause,
                has_backups: *has_backups,
                read_data: *read_data,
                reads_all_files: *saves_all_files,
            };
            backup::run(context, &Restic::new(context, repository)?, settings)
        }
        Work::List { repository } => {
            let snapshots = Restic::new(context, repository)?.open()?;
            let backups = snapshots.iter().filter_map(Snapshot::backup);
            Ok(Outcome::Listed(backups.take(MAX_LISTED).collect()))
        }
        Work::Probe { repository } => {
            let exists = Restic::new(context, repository)?.exists()?;
            Ok(Outcome::Probed { exists })
        }
        Work::Restore { repository, backup } => {
            copy::restore(context, &Restic::new(context, repository)?, backup)
        }
        Work::Verify { repository, backup } => verify::run(
            context,
            &Restic::new(context, repository)?,
            backup.as_deref(),
        ),
        Work::Find => context
            .volume_directory()
            .map(|_| Outcome::Checked { bytes: 0 }),
        Work::RemoveEmpty => copy::remove_empty(context),
        Work::CheckSource => copy::check_source(context),
        Work::CheckTarget { bytes } => copy::check_target(context, *bytes),
        Work::Checksum => copy::checksum_of_source(context),
        Work::Export => copy::export(context, archive),
        Work::Import { checksum, bytes } => copy::import(context, archive, checksum, *bytes),
    }
}
