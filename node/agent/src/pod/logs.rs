//! Where a pod's logs and termination messages lie, how their end is read, and how they are removed.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use caravel_api::ObjectMetaExt as _;
use k8s_openapi::api::core::v1::Pod;

use super::steps::pod_directory;
use crate::context::NodeContext;

/// Bytes of a termination message; bytes and lines of a log that stands in for one. All as upstream.
const MESSAGE: u64 = 4096;
const LOG_BYTES: usize = 2048;
const LOG_LINES: usize = 80;
/// Enough for those with their time stamps, and for the longest line before them.
const LOG_READ: u64 = 64 * 1024;

pub(crate) fn log_directory(context: &NodeContext, pod: &Pod) -> PathBuf {
    let meta = &pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    context.config.pod_logs.join(format!(
        "{}_{}_{}",
        text(&meta.namespace),
        text(&meta.name),
        text(&meta.uid)
    ))
}

pub(crate) fn log_path(context: &NodeContext, pod: &Pod, container: &str, restart: u32) -> PathBuf {
    log_directory(context, pod)
        .join(container)
        .join(format!("{restart}.log"))
}

/// `/var/log/containers`
pub(crate) fn links(context: &NodeContext) -> PathBuf {
    context.config.pod_logs.with_file_name("containers")
}

pub(crate) fn message_path(
    context: &NodeContext,
    pod: &Pod,
    container: &str,
    restart: u32,
) -> PathBuf {
    pod_directory(context, pod)
        .join("containers")
        .join(container)
        .join(format!("termination-{restart}"))
}

/// Moves the logs of one attempt to the kept logs, and removes its other files. Blocks.
pub(crate) fn remove_attempt(context: &NodeContext, pod: &Pod, container: &str, restart: u32) {
    let now = caravel_api::time::local();
    (context.kept_logs.archive).keep_run(pod.metadata.uid(), container, restart, now);
    let log = format!("{restart}.log");
    for file in entries(&log_directory(context, pod).join(container)) {
        if file.file_name().to_string_lossy().starts_with(&log) {
            let _ = fs::remove_file(file.path());
        }
    }
    let _ = fs::remove_file(message_path(context, pod, container, restart));
    remove_links(context, &log_path(context, pod, container, restart));
}

/// Moves the logs of a pod that leaves the node to the kept logs. Blocks.
pub(crate) fn retire(context: &NodeContext, pod: &Pod) {
    let archive = &context.kept_logs.archive;
    context.kept_logs.track(pod);
    archive.keep_pod(pod.metadata.uid(), caravel_api::time::local());
    remove_all(context, pod);
    archive.untrack(pod.metadata.uid());
}

/// Keeps nothing. Blocks.
pub(crate) fn remove_all(context: &NodeContext, pod: &Pod) {
    let directory = log_directory(context, pod);
    let _ = caravel_tree::remove(&directory);
    remove_links(context, &directory);
}

fn remove_links(context: &NodeContext, below: &Path) {
    for link in entries(&links(context)) {
        if fs::read_link(link.path()).is_ok_and(|to| to.starts_with(below)) {
            let _ = fs::remove_file(link.path());
        }
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// What a container that has ended left to say.
pub(crate) fn termination_message(file: &Path, log: &Path, fall_back: bool) -> Option<String> {
    let mut text = tail(file, MESSAGE).unwrap_or_default();
    if text.is_empty() && fall_back {
        let log = tail(log, LOG_READ).ok()?;
        let lines: Vec<&str> = log
            .lines()
            .map(|line| line.splitn(4, ' ').nth(3).unwrap_or_default())
            .collect();
        text = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        text.drain(..text.ceil_char_boundary(text.len().saturating_sub(LOG_BYTES)));
    }
    Some(text).filter(|text| !text.is_empty())
}

fn tail(path: &Path, most: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(most)))?;
    let mut bytes = Vec::new();
    file.take(most).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_kept_whatever_its_bytes() {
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
