//! The commands of restic 0.14 and later, on one claim's repository.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use caravel_backup::job::{Repository, S3_VARIABLES};
use caravel_backup::mib;
use serde::Deserialize;
use tempfile::NamedTempFile;

use crate::context::Context;
use crate::error::{JobError, io};
use crate::program::{self, DATA, Event, Mount};
use crate::snapshot::Snapshot;
use crate::{listing, repository};

/// restic's exit code for a snapshot that lacks some files.
const INCOMPLETE: i32 = 3;

pub(crate) struct Restic<'a> {
    context: &'a Context<'a>,
    repository: &'a Repository,
    ca: Option<NamedTempFile>,
    version: OnceLock<(u32, u32)>,
}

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

impl<'a> Restic<'a> {
    pub fn new(context: &'a Context<'a>, repository: &'a Repository) -> Result<Self, JobError> {
        let base = Path::new(&repository.base);
        // restic would create it on the node's own disk.
        if !(repository.base.starts_with("s3:") || base.is_absolute() && base.is_dir()) {
            return Err(JobError::NoDirectory(base.to_owned()));
        }
        let ca = repository.ca.as_ref().map(|pem| {
            let mut file = NamedTempFile::new_in(&context.node.run_dir)?;
            file.write_all(pem.as_bytes()).map(|()| file)
        });
        let ca = ca.transpose().map_err(io("write the CA certificate"))?;
        Ok(Self {
            context,
            repository,
            ca,
            version: OnceLock::new(),
        })
    }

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
            .arg("--cleanup-cache")
            .args(args);
        if let Some(ca) = &self.ca {
            command.arg("--cacert").arg(ca.path());
        }
        Ok(command)
    }

    /// If the repository is locked, it removes the stale locks and tries once more.
    pub fn run(&self, args: &[&str]) -> Result<(), JobError> {
        let run = |args| program::run(self.context, self.command(Mount::None, args)?, |_| Ok(()));
        match run(args) {
            Err(error) if error.is_locked() => run(&["unlock"]).and_then(|()| run(args)),
            result => result,
        }
    }

    /// The major and the minor version.
    pub fn version(&self) -> Result<(u32, u32), JobError> {
        if let Some(known) = self.version.get() {
            return Ok(*known);
        }
        let found = self.query(&["version"], version)?;
        Ok(*self.version.get_or_init(|| found))
    }

    /// The first line of output that `parse` accepts.
    fn query<T>(&self, args: &[&str], parse: impl Fn(&[u8]) -> Option<T>) -> Result<T, JobError> {
        let mut result = None;
        program::run(self.context, self.command(Mount::None, args)?, |event| {
            if let (Event::Line(line), None) = (event, &result) {
                result = parse(line);
            }
            Ok(())
        })?;
        result.ok_or(JobError::Output)
    }

    /// The newest comes first.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>, JobError> {
        self.context.control.report("reading the repository");
        let snapshots: Option<Vec<Snapshot>> = self
            .query(&["snapshots", "--json", "--no-lock"], |line| {
                serde_json::from_slice(line).ok()
            })?;
        let mut snapshots = snapshots.unwrap_or_default();
        snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.time));
        Ok(snapshots)
    }

    /// As [`Self::snapshots`], but creates a repository that does not exist.
    pub fn open_or_create(&self) -> Result<Vec<Snapshot>, JobError> {
        self.context.control.report("reading the repository");
        repository::open_or_create(
            listing::list(self.repository),
            || self.snapshots(),
            || self.run(&["init"]),
        )
    }

    /// Reads the files whose size, times or inode differ from `parent`. `observe` gets the bytes that are done, and may stop it.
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
        let result = program::run(self.context, self.command(source, &args)?, |event| {
            if let Event::Line(line) = event
                && let Ok(message) = serde_json::from_slice::<BackupMessage>(line)
            {
                done = message.bytes_done.unwrap_or(done);
                id = id.take().or(message.snapshot_id);
            }
            observe(done)
        });
        let completeness = match result {
            Err(JobError::Program { status, .. }) if status.code() == Some(INCOMPLETE) => result,
            result => Ok(result?),
        };
        Ok(Draft {
            id: id.ok_or(JobError::Output)?,
            completeness,
        })
    }

    /// Restores and verifies. It takes no lock, so that one of a dead node cannot delay it.
    pub fn restore(&self, id: &str, target: &Path, bytes: u64) -> Result<(), JobError> {
        let only = format!("--include=/{DATA}");
        let mut args = vec!["restore", "--no-lock", "--verify", "--target=.", &only, id];
        if self.version()? >= (0, 15) {
            args.push("--sparse");
        }
        program::run(
            self.context,
            self.command(Mount::Writable(target), &args)?,
            |event| {
                if let Event::Written(done) = event {
                    self.context.control.report(format!(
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

fn version(line: &[u8]) -> Option<(u32, u32)> {
    let mut numbers = str::from_utf8(line)
        .ok()?
        .strip_prefix("restic ")?
        .split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
