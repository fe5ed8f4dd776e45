//! Runs *jobs* on nodes. A job is one piece of work on a local volume's data, such as saving a
//! backup or exporting the volume. Each job is one HTTP request. The node responds with a JSON line
//! for each progress report, and a final line for the outcome.
//!
//! Progress is copied to the [`Record`], the annotation on the PersistentVolume that shows the
//! state of the whole backup, restore or move.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::ObjectMetaExt as _;
use caravel_api::storage::{NODE_PATH, annotation, is_node_path, volume_bytes, volume_class};
use caravel_apiserver::{Body, empty_body, full_body};
use caravel_backup::job::{Job, MAX_LINE, Outcome, PATH, Report, VerifiedCopy, Volume, Work};
use caravel_controllers::storage::indexes::claim_name;
use futures::StreamExt as _;
use http::StatusCode;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::error::StepError;
use super::record::Record;

/// A job counts as interrupted after this long without a report. A node reports every second.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// The longest pause in the archive that a node exports. It is longer than [`MAX_SILENCE`], because the
/// node sends nothing while it lists a huge directory.
const MAX_EXPORT_SILENCE: Duration = Duration::from_secs(120);
const MAX_JOB_DURATION: Duration = Duration::from_secs(24 * 3600);
/// The shortest time between two writes of a job's progress.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(900);

pub(super) struct Jobs<'a> {
    record: &'a Record,
    pub volume: Volume,
}

impl<'a> Jobs<'a> {
    pub fn new(record: &'a Record, volume: &PersistentVolume) -> Self {
        let name = volume.metadata.name();
        let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
        let prefix = match claim_name(volume) {
            Some(claim) => format!("{name}_{}_{}", claim.namespace, claim.name),
            None => String::new(),
        };
        // A restore or an import creates this directory. The prefix is cut so that the name has at
        // most 255 bytes.
        let copy_directory = format!("{prefix:.246}_{:08x}", record.id);
        let volume = Volume {
            name: name.to_owned(),
            path: local.map(|local| local.path.clone()).unwrap_or_default(),
            node_path: annotation(&volume.metadata, NODE_PATH).map(str::to_owned),
            capacity: volume_bytes(volume),
            copy: copy_directory,
            class: Some(volume_class(volume).to_owned()).filter(|class| !class.is_empty()),
            access_modes: volume
                .spec
                .as_ref()
                .and_then(|spec| spec.access_modes.clone())
                .unwrap_or_default(),
            settings: BTreeMap::new(),
        };
        Self { record, volume }
    }

    pub async fn run(&self, node: &str, work: Work) -> Result<Outcome, StepError> {
        let reports = self.start(node, work, empty_body()).await?;
        self.follow(node, reports).await
    }

    /// Copies the volume from the node `source` to the node `target`. The data is streamed through
    /// this server, which reaches both nodes even if they cannot reach each other.
    pub async fn transfer(&self, source: &str, target: &str) -> Result<Outcome, StepError> {
        let Outcome::Checksum { checksum, bytes } = self.run(source, Work::Checksum).await? else {
            return Err(StepError::Protocol);
        };
        let archive = self.start(source, Work::Export, empty_body()).await?;
        // Pass the archive's frames on, and turn a long silence into an error.
        let frames = futures::stream::unfold(archive, |mut archive| async move {
            let frame = match timeout(MAX_EXPORT_SILENCE, archive.frame()).await {
                Ok(Some(frame)) => frame,
                Ok(None) => return None,
                Err(elapsed) => Err(elapsed.into()),
            };
            Some((frame, archive))
        });
        let archive = StreamBody::new(frames.fuse()).boxed_unsync();
        let import = Work::Import { checksum, bytes };
        let reports = self.start(target, import, archive).await?;
        self.follow(target, reports).await
    }

    /// Returns the copy of the volume that a node reports after a restore or an import, if its path
    /// is the expected one. The node may choose only the path's prefix, which is the node's data
    /// directory.
    pub fn validated_copy(&self, outcome: Outcome) -> Result<VerifiedCopy, StepError> {
        let suffix = format!(
            "{}/volumes/{}",
            self.volume.node_path.as_deref().unwrap_or_default(),
            self.volume.copy
        );
        match outcome {
            Outcome::Copied(copy) if is_node_path(&copy.path) && copy.path.ends_with(&suffix) => {
                Ok(copy)
            }
            _ => Err(StepError::Protocol),
        }
    }

    /// Sends a job to a node, followed by `archive`. Returns the body of the response.
    async fn start(&self, node: &str, work: Work, archive: Body) -> Result<Body, StepError> {
        let job = Job {
            node: node.to_owned(),
            volume: self.volume.clone(),
            work,
        };
        let line = serde_json::to_string(&job).unwrap_or_default() + "\n";
        let body =
            StreamBody::new(BodyStream::new(full_body(line)).chain(BodyStream::new(archive)));
        let response = Box::pin(
            self.record
                .client
                .post_to_node(node, PATH, body.boxed_unsync()),
        )
        .await;
        let response = response
            .map_err(|error| StepError::Unreachable(job.node.clone(), error.message.clone()))?;
        let status = response.status();
        match status {
            StatusCode::OK => Ok(response.into_body()),
            StatusCode::NOT_FOUND => Err(StepError::Job(
                job.node,
                "its release cannot back up or move volumes: upgrade it".to_owned(),
            )),
            _ if is_unknown_work(response.into_body()).await => Err(StepError::Job(
                job.node,
                "its release does not know this operation: upgrade it".to_owned(),
            )),
            _ => Err(StepError::Unreachable(job.node, status.to_string())),
        }
    }

    /// Reads a job's reports until its outcome.
    async fn follow(&self, node: &str, response: Body) -> Result<Outcome, StepError> {
        let reader = StreamReader::new(
            response
                .map_err(std::io::Error::other)
                .boxed_unsync()
                .into_data_stream(),
        );
        let mut lines = FramedRead::new(reader, LinesCodec::new_with_max_length(MAX_LINE));
        let started = Instant::now();
        let mut next_write = started;
        let mut is_damaged = false;
        while let Ok(Some(Ok(line))) = timeout(MAX_SILENCE, lines.next()).await {
            match serde_json::from_str(&line).or(Err(StepError::Protocol))? {
                Report::Done(outcome) => return Ok(outcome),
                // A node sends `Damaged` once before a `Failed` whose cause is that the existing
                // backups cannot be restored.
                Report::Damaged if is_damaged => return Err(StepError::Protocol),
                Report::Damaged => is_damaged = true,
                Report::Failed(why) if is_damaged => {
                    return Err(StepError::Damaged(node.to_owned(), why));
                }
                Report::Failed(why) => return Err(StepError::Job(node.to_owned(), why)),
                Report::Progress(_) if started.elapsed() > MAX_JOB_DURATION => {
                    return Err(StepError::Refused("it took more than 24 hours"));
                }
                // Recording a report is a write to the store, so the longer a job runs, the fewer
                // of its reports are recorded.
                Report::Progress(progress) if Instant::now() >= next_write => {
                    let interval = (started.elapsed() / 20).clamp(MIN_WRITE_INTERVAL, MAX_SILENCE);
                    next_write = Instant::now() + interval;
                    self.record.report(&progress).await;
                }
                // The pause limits the rate at which a node's reports are read.
                Report::Progress(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        Err(StepError::Unreachable(
            node.to_owned(),
            "the job was interrupted".to_owned(),
        ))
    }
}

/// Whether the node does not know this kind of job, so that a retry is futile. Release 0.5.0
/// responds with the same status to every job that it cannot start, so the case is recognized by
/// serde's error message in the body.
async fn is_unknown_work(mut response: Body) -> bool {
    let Ok(Some(Ok(frame))) = timeout(MAX_SILENCE, response.frame()).await else {
        return false;
    };
    let text = frame.data_ref();
    text.is_some_and(|text| text.starts_with(b"unknown variant"))
}
