//! Archives and removes a pod's logs, and reads its termination messages.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use caravel_api::ObjectMetaExt as _;
use caravel_logs::KeptLogs;
use k8s_openapi::api::core::v1::Pod;

use crate::pod::paths::PodPaths;

/// The size limit of a termination message in bytes, as upstream.
const MAX_MESSAGE_BYTES: u64 = 4096;
/// The limits on the log excerpt that replaces an empty termination message, as upstream.
const MAX_EXCERPT_BYTES: usize = 2048;
const MAX_EXCERPT_LINES: usize = 80;
/// The number of bytes to read from the end of a log. It covers the excerpt with its timestamps,
/// and one more line of the maximum length.
const LOG_TAIL_BYTES: u64 = 64 * 1024;

/// Moves the logs of removed containers and pods to the *kept logs*, the node's searchable log archive (see `caravel_logs`).
#[derive(Clone)]
pub(crate) struct PodLogs {
    paths: PodPaths,
    kept_logs: Arc<KeptLogs>,
}

impl PodLogs {
    pub fn new(paths: PodPaths, kept_logs: Arc<KeptLogs>) -> Self {
        Self { paths, kept_logs }
    }

    /// Records the metadata by which the pod's logs are searched. Blocks.
    pub fn track(&self, pod: &Pod) {
        self.kept_logs.track(pod);
    }

    /// Moves the logs of one *attempt* (one run of a container) to the kept logs. Then removes the
    /// attempt's remaining files and symlinks. Blocks.
    pub fn remove_attempt(&self, pod: &Pod, container: &str, restart_count: u32) {
        let now = caravel_api::time::local();
        (self.kept_logs.archive).keep_run(pod.metadata.uid(), container, restart_count, now);
        let log = format!("{restart_count}.log");
        for file in entries(&self.paths.log_directory(pod).join(container)) {
            if file.file_name().to_string_lossy().starts_with(&log) {
                let _ = fs::remove_file(file.path());
            }
        }
        let _ = fs::remove_file(self.paths.message_path(pod, container, restart_count));
        remove_links(
            &self.paths,
            &self.paths.log_path(pod, container, restart_count),
        );
    }

    /// Moves the logs of a pod that leaves the node to the kept logs. Blocks.
    pub fn retire(&self, pod: &Pod) {
        let archive = &self.kept_logs.archive;
        // `track` updates the pod's metadata, and `untrack` records that the pod has left the node.
        self.kept_logs.track(pod);
        archive.keep_pod(pod.metadata.uid(), caravel_api::time::local());
        remove_all(&self.paths, pod);
        archive.untrack(pod.metadata.uid());
    }
}

/// Deletes the pod's logs without archiving them. Blocks.
pub(crate) fn remove_all(paths: &PodPaths, pod: &Pod) {
    let directory = paths.log_directory(pod);
    let _ = caravel_tree::remove(&directory);
    remove_links(paths, &directory);
}

/// Removes the symlinks in `/var/log/containers` that point to `below` or to a path under it.
fn remove_links(paths: &PodPaths, below: &Path) {
    for link in entries(&paths.log_links()) {
        if fs::read_link(link.path()).is_ok_and(|to| to.starts_with(below)) {
            let _ = fs::remove_file(link.path());
        }
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Reads an exited container's termination message. If the file is empty and `fall_back` is true, the end of the log is used.
pub(crate) fn termination_message(file: &Path, log: &Path, fall_back: bool) -> Option<String> {
    let mut text = tail(file, MAX_MESSAGE_BYTES).unwrap_or_default();
    if text.is_empty() && fall_back {
        let log = tail(log, LOG_TAIL_BYTES).ok()?;
        // In the CRI log format, a line's text follows its time, its stream and a tag.
        let lines: Vec<&str> = log
            .lines()
            .map(|line| line.splitn(4, ' ').nth(3).unwrap_or_default())
            .collect();
        text = lines[lines.len().saturating_sub(MAX_EXCERPT_LINES)..].join("\n");
        let excess = text.len().saturating_sub(MAX_EXCERPT_BYTES);
        let start = text.ceil_char_boundary(excess);
        text.drain(..start);
    }
    Some(text).filter(|text| !text.is_empty())
}

fn tail(path: &Path, limit: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(limit),
    ))?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_termination_message_is_the_tail_even_with_invalid_utf8() {
        let dir = tempfile::tempdir().unwrap();
        let (file, log) = (dir.path().join("file"), dir.path().join("log"));
        fs::write(&log, b"time stdout F caf\xe9 is closed\n").unwrap();
        assert_eq!(termination_message(&file, &log, false), None);
        assert_eq!(
            termination_message(&file, &log, true).unwrap(),
            "caf\u{fffd} is closed"
        );
        fs::write(&file, "x".repeat(6000) + "last").unwrap();
        assert_eq!(
            termination_message(&file, &log, true).unwrap(),
            "x".repeat(4092) + "last"
        );
    }
}
