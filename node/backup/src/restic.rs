//! Runs the commands of restic (0.14 or later) on the repository of one PersistentVolumeClaim.
//!
//! In restic's terms, a snapshot refers to *blobs*, which are stored in files called *packs*. The
//! *index* says which pack has which blob.

pub mod bucket;
pub mod damage;
pub mod directory;
pub mod listing;
pub mod repair;
pub mod repository;
pub mod snapshot;

use std::fs::DirBuilder;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use caravel_backup::job::{Backup, Repository, S3_VARIABLES, Subset};
use caravel_backup::mib;
use serde::Deserialize;
use tempfile::{NamedTempFile, TempDir};

use crate::context::{Context, Node};
use crate::error::{JobError, io};
use crate::program::process;
use crate::program::{self, DATA, Event, Mount, VOLUME_STALL_TIMEOUT};
use damage::Damage;
use directory::Reserve;
use listing::Listing;
use snapshot::Snapshot;

/// restic's exit code for a snapshot that lacks some files.
const EXIT_INCOMPLETE: i32 = 3;
/// A command is killed if it reads almost nothing for the duration of its *stall timeout*. This one
/// is for queries. restic 0.14 has no timeout of its own, and 0.17 retries for 15 minutes.
const QUERY_STALL_TIMEOUT: Duration = Duration::from_secs(120);
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Restic<'a> {
    context: &'a Context<'a>,
    repository: &'a Repository,
    ca: Option<NamedTempFile>,
    /// Holds restic's temporary files, so that they are removed even if restic is killed.
    scratch: TempDir,
    version: OnceLock<(u32, u32)>,
}

/// Whether a restore uses the node's restic cache, or an empty one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cache {
    Shared,
    Empty,
}

/// A snapshot that `restic backup` has just saved. The caller decides whether it shows the volume
/// at a single instant.
pub(crate) struct Draft {
    pub id: String,
    /// An error if some files could not be read.
    pub completeness: Result<(), JobError>,
}

#[derive(Deserialize)]
struct BackupMessage {
    bytes_done: Option<u64>,
    snapshot_id: Option<String>,
}

pub(crate) fn scratch_directories(node: &Node) -> PathBuf {
    program::home(node).join("scratch")
}

impl<'a> Restic<'a> {
    pub fn new(context: &'a Context<'a>, repository: &'a Repository) -> Result<Self, JobError> {
        let parent = scratch_directories(context.node);
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&parent);
        let scratch = created.and_then(|()| TempDir::new_in(parent));
        let scratch = scratch.map_err(io("create the working directory"))?;
        let ca = repository.ca.as_ref().map(|pem| {
            let mut file = NamedTempFile::new_in(&context.node.run_dir)?;
            file.write_all(pem.as_bytes()).map(|()| file)
        });
        let ca = ca.transpose().map_err(io("write the CA certificate"))?;
        Ok(Self {
            context,
            repository,
            ca,
            scratch,
            version: OnceLock::new(),
        })
    }

    /// Builds a command. `volume` says whether and how the volume is mounted at `DATA` in the
    /// command's working directory.
    fn command(&self, volume: Mount<'_>, args: &[&str]) -> Result<Command, JobError> {
        let Repository {
            base,
            claim,
            password,
            variables,
            ..
        } = self.repository;
        let mut command = program::command(self.context, "restic", volume)?;
        command
            .envs(
                variables
                    .iter()
                    .filter(|(name, _)| S3_VARIABLES.contains(&name.as_str())),
            )
            .env("RESTIC_REPOSITORY", format!("{base}/{claim}"))
            .env("RESTIC_PASSWORD", password)
            .env("RESTIC_PROGRESS_FPS", "1")
            .env("TMPDIR", self.scratch.path())
            .arg("--cleanup-cache")
            .args(args);
        if let Some(limit) = process::memory_limit() {
            // This makes Go collect garbage before the kernel's OOM killer acts.
            command.env("GOMEMLIMIT", (limit / 4 * 3).to_string());
        }
        if matches!(volume, Mount::None) {
            // `repair packs` leaves copies of the packs in the working directory.
            command.current_dir(self.scratch.path());
        }
        if let Some(ca) = &self.ca {
            command.arg("--cacert").arg(ca.path());
        }
        Ok(command)
    }

    /// Runs a command. If the repository is locked, it removes the stale locks and retries once.
    pub fn run(&self, args: &[&str]) -> Result<(), JobError> {
        self.run_reading(args, |_| ())
    }

    /// As [`Self::run`], and passes each line of stdout and stderr to `read`.
    fn run_reading(&self, args: &[&str], mut read: impl FnMut(&str)) -> Result<(), JobError> {
        let mut attempt = || {
            let command = self.command(Mount::None, args)?;
            program::run(self.context, command, STALL_TIMEOUT, |event| {
                self.report_progress(&event);
                if let Event::StdoutLine(line) | Event::StderrLine(line) = event {
                    read(&String::from_utf8_lossy(line));
                }
                Ok(())
            })
        };
        match attempt() {
            Err(error) if error.is_locked() => self.unlock().and_then(|()| attempt()),
            result => result,
        }
    }

    /// Runs a repair command. restic first copies the packs that it will delete to the scratch
    /// directory. If restic then fails to read some of their blobs, this function keeps those
    /// copies on the node, because the blobs may be intact.
    pub fn repair(&self, args: &[&str]) -> Result<(), JobError> {
        let mut may_have_lost_blobs = false;
        let result = self.run_reading(args, |line| {
            may_have_lost_blobs |= damage::drops_unread_blob(line);
        });
        if may_have_lost_blobs {
            let directory = program::home(self.context.node).join("packs");
            self.keep_copies(&directory)
                .map_err(io("keep the copies of damaged packs"))?;
            let volume = self.context.volume.name.as_str();
            tracing::warn!(volume, copies = %directory.display(), "a repair could not read parts of damaged packs");
        }
        result
    }

    fn keep_copies(&self, directory: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(directory)?;
        for entry in std::fs::read_dir(self.scratch.path())? {
            let name = entry?.file_name();
            if name.as_encoded_bytes().starts_with(b"pack-") {
                caravel_host::files::rename(
                    self.scratch.path().join(&name),
                    directory.join(&name),
                )?;
            }
        }
        Ok(())
    }

    /// Removes the locks that this volume's earlier jobs on this node have left, and any that are
    /// older than 30 minutes.
    pub fn unlock(&self) -> Result<(), JobError> {
        let mut command = self.command(Mount::None, &["unlock"])?;
        // `unlock` must not run with the PID that a stale lock records, or restic would take the
        // lock for a live one. PIDs can repeat, because each command has its own PID namespace. So
        // `unlock` gets a low PID, and all other commands get high ones.
        command.env(process::LOW_PID_VARIABLE, "1");
        program::run(self.context, command, QUERY_STALL_TIMEOUT, |_| Ok(()))
    }

    /// Appends a line such as `[0:12] 40.00%  2 / 5 packs` to the job's progress message.
    fn report_progress(&self, event: &Event<'_>) {
        if let Event::StdoutLine(line @ [b'[', ..]) = event {
            let control = self.context.control;
            let old_message = control.progress();
            let activity = old_message.split(": ").next().unwrap_or_default();
            let line = String::from_utf8_lossy(line.trim_ascii());
            control.set_progress(format!("{activity}: {line:.80}"));
        }
    }

    /// Returns restic's major and minor version.
    pub fn version(&self) -> Result<(u32, u32), JobError> {
        if let Some(known) = self.version.get() {
            return Ok(*known);
        }
        let found = self.query(&["version"], parse_version)?;
        Ok(*self.version.get_or_init(|| found))
    }

    /// Runs a command, and returns the first line of output that `parse` accepts.
    fn query<T>(&self, args: &[&str], parse: impl Fn(&[u8]) -> Option<T>) -> Result<T, JobError> {
        let mut result = None;
        let command = self.command(Mount::None, args)?;
        program::run(self.context, command, QUERY_STALL_TIMEOUT, |event| {
            if result.is_none()
                && let Event::StdoutLine(line) = event
            {
                result = parse(line);
            }
            Ok(())
        })?;
        result.ok_or(JobError::Output)
    }

    /// Lists the snapshots, newest first.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>, JobError> {
        self.query(&["snapshots", "--json", "--no-lock"], snapshot::parse)
    }

    /// As [`Self::snapshots`], but first checks that a directory repository is reachable. A job
    /// starts with this.
    pub fn open(&self) -> Result<Vec<Snapshot>, JobError> {
        self.context.control.set_progress("reading the repository");
        self.visit_directory(Reserve::Leave)?;
        self.snapshots()
    }

    /// As [`Self::open`], but creates a repository that does not exist.
    pub fn open_or_create(&self) -> Result<Vec<Snapshot>, JobError> {
        self.context.control.set_progress("reading the repository");
        let listing = self.list(Reserve::Fill)?;
        repository::open_or_create(listing, || self.snapshots(), || self.run(&["init"]))
    }

    /// Whether the repository has a key or a snapshot. This does not run restic.
    pub fn exists(&self) -> Result<bool, JobError> {
        match self.list(Reserve::Leave)? {
            Listing::Empty => Ok(false),
            Listing::Occupied => Ok(true),
            Listing::Unknown | Listing::NotS3 => Err(JobError::ListingFailed),
        }
    }

    fn list(&self, reserve: Reserve) -> Result<Listing, JobError> {
        match self.repository.base.strip_prefix("s3:") {
            Some(base) => Ok(listing::in_bucket(
                self.repository,
                base,
                self.context.control,
            )),
            None => directory::visit(self.context, self.repository, reserve),
        }
    }

    /// If the repository is a directory, checks that it is reachable. Such a repository has a
    /// filler file, the *reserve*, which is deleted (`Release`) so that restic can prune on a full
    /// disk.
    fn visit_directory(&self, reserve: Reserve) -> Result<(), JobError> {
        if !self.repository.base.starts_with("s3:") {
            directory::visit(self.context, self.repository, reserve)?;
        }
        Ok(())
    }

    /// Checks that the packs in the index exist, and that the index has the blobs of all snapshots.
    /// It takes no lock. Damage is returned as `Ok`, and an error means that the check itself
    /// failed.
    pub fn check(&self, read_data: Option<Subset>) -> Result<Damage, JobError> {
        self.context.control.set_progress("checking the repository");
        let subset =
            read_data.map(|Subset { index, of }| format!("--read-data-subset={index}/{of}"));
        // The check downloads the index and the trees again. With `--with-cache`, intact cached
        // copies would hide damage in the repository.
        let args = Vec::from_iter(["check", "--no-lock"].into_iter().chain(subset.as_deref()));
        let command = self.command(Mount::None, &args)?;
        let mut damage = Damage::default();
        let mut has_checked_packs = false;
        // `BytesWritten` arrives about 20 times a second, and serves as a timer. `is_silent` says
        // that restic has printed no line since the last tick.
        let mut is_silent = false;
        let result = program::run(self.context, command, STALL_TIMEOUT, |event| {
            self.report_progress(&event);
            match event {
                Event::StdoutLine(line) | Event::StderrLine(line) => {
                    damage.read(&String::from_utf8_lossy(line));
                    // restic announces the snapshots once it has checked the packs.
                    has_checked_packs |= line.starts_with(b"check snapshots");
                    is_silent = false;
                }
                // Stop restic once it has reported the lost packs and its output has paused.
                // Version 0.14 would otherwise retry each lost pack for a minute.
                _ if damage.has_lost_packs && has_checked_packs && is_silent => {
                    return Err(JobError::Incomplete);
                }
                Event::BytesWritten(_) => is_silent = true,
            }
            Ok(())
        });
        match result {
            // restic has failed because of the damage, or was stopped above with `Incomplete`.
            Err(JobError::Program { .. } | JobError::Incomplete) if damage.is_found() => Ok(damage),
            Err(error) => Err(error),
            Ok(()) => Ok(Damage::default()),
        }
    }

    /// Whether a snapshot can be read, and the index has every blob of it.
    pub fn has_all_blobs(&self, id: &str) -> Result<bool, JobError> {
        // An intact copy in the node's cache would hide a corrupt snapshot in the repository.
        let args = ["stats", "--no-lock", "--no-cache", "--mode=raw-data", id];
        // restic exits with 0 even if it cannot load the snapshot, so its output is checked.
        let mut was_loaded = false;
        let result = self.run_reading(&args, |line| {
            was_loaded |= line.split_whitespace().eq(["Snapshots", "processed:", "1"]);
        });
        match result {
            Err(JobError::Program { output, .. }) if damage::lacks_blob(&output) => Ok(false),
            Err(error) => Err(error),
            Ok(()) => Ok(was_loaded),
        }
    }

    /// Removes snapshots, and the data that no other snapshot needs.
    pub fn forget(&self, ids: &[&str]) -> Result<(), JobError> {
        match self.run(&[&["forget", "--prune"], ids].concat()) {
            Err(error) if error.is_full() => self.forget_without_space(ids),
            result => result,
        }
    }

    /// As [`Self::forget`], for a full disk or bucket. It also removes the data that interrupted
    /// commands have left.
    pub fn forget_without_space(&self, ids: &[&str]) -> Result<(), JobError> {
        self.visit_directory(Reserve::Release)?;
        let forgotten = match ids {
            [] => Ok(()),
            _ => self.run(&[&["forget"], ids].concat()),
        };
        let pruned = forgotten.and_then(|()| match self.run(&["prune"]) {
            // This deletes only the packs that are entirely unused, and so needs no free space.
            Err(error) if error.is_full() => self.run(&["prune", "--max-repack-size=0"]),
            result => result,
        });
        // Fill the reserve again, even if the removal has failed.
        let refilled = self.visit_directory(Reserve::Fill);
        pruned.and(refilled)
    }

    /// Saves a snapshot, reading only the files whose size, times or inode differ from `parent`.
    /// `observe` receives the bytes processed so far, and can cancel by returning an error.
    pub fn backup(
        &self,
        source: Mount<'_>,
        parent: Option<&str>,
        tags: &str,
        observe: impl Fn(u64) -> Result<(), JobError>,
    ) -> Result<Draft, JobError> {
        let parent = parent.map_or("--force".to_owned(), |id| format!("--parent={id}"));
        let args = [
            "backup",
            "--json",
            "--tag",
            tags,
            "--host",
            &self.context.volume.name,
            &parent,
            DATA,
        ];
        let mut id = None;
        let mut done = 0;
        let command = self.command(source, &args)?;
        let result = program::run(self.context, command, VOLUME_STALL_TIMEOUT, |event| {
            if let Event::StdoutLine(line) = event
                && let Ok(message) = serde_json::from_slice::<BackupMessage>(line)
            {
                done = message.bytes_done.unwrap_or(done);
                if id.is_none() {
                    id = message.snapshot_id;
                }
            }
            observe(done)
        });
        // With `EXIT_INCOMPLETE`, restic has still saved a snapshot, so the error goes into the
        // draft. Any other error is returned.
        let completeness = match result {
            Err(JobError::Program { status, .. }) if status.code() == Some(EXIT_INCOMPLETE) => {
                result
            }
            Err(error) => return Err(error),
            Ok(()) => Ok(()),
        };
        Ok(Draft {
            id: id.ok_or(JobError::Output)?,
            completeness,
        })
    }

    /// Restores a backup into `target`, and verifies it. The restore takes no lock, so that a dead
    /// node's lock cannot delay it.
    pub fn restore(&self, backup: &Backup, target: &Path, cache: Cache) -> Result<(), JobError> {
        let bytes = backup.bytes;
        let empty_cache = format!("--cache-dir={}/cache", self.scratch.path().display());
        let include_data = format!("--include=/{DATA}");
        let mut args = vec![
            "restore",
            "--no-lock",
            "--verify",
            "--target=.",
            &include_data,
            &backup.id,
        ];
        if cache == Cache::Empty {
            args.push(&empty_cache);
        }
        if self.version()? >= (0, 15) {
            args.push("--sparse");
        }
        program::run(
            self.context,
            self.command(Mount::Writable(target), &args)?,
            VOLUME_STALL_TIMEOUT,
            |event| {
                if let Event::BytesWritten(done) = event {
                    self.context.control.set_progress(format!(
                        "restoring and verifying: {} of {}",
                        mib(done.min(bytes)),
                        mib(bytes)
                    ));
                }
                Ok(())
            },
        )
    }
}

/// Parses a line that starts like `restic 0.17.3`.
fn parse_version(line: &[u8]) -> Option<(u32, u32)> {
    let mut numbers = str::from_utf8(line)
        .ok()?
        .strip_prefix("restic ")?
        .split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
