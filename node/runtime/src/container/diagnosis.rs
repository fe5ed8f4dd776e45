//! Recovers the cause of a libcontainer failure.
//!
//! libcontainer's errors lose their causes as they pass between its processes. But libcontainer
//! also logs each error with `tracing`, where the error occurs. This module writes those log lines
//! to a file, never to the container's stdout or stderr. The first line is the root cause.

use std::fmt::{Debug, Write as _};
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// The prefixes of the error messages for a wrong command and for a wrong working directory. These
/// errors pass through libcontainer only as text, so they are recognized by their prefixes.
pub const EXEC_ERROR_PREFIX: &str = "exec: \"";
pub const CHDIR_ERROR_PREFIX: &str = "cannot change to the working directory";

pub struct ErrorLog {
    path: PathBuf,
}

impl ErrorLog {
    /// Starts collecting error lines from this process and its forks.
    pub fn collect(path: PathBuf) -> std::io::Result<ErrorLog> {
        let file = OpenOptions::new().create(true).append(true).open(&path)?;
        // If this process already has a subscriber, this call fails and that subscriber stays.
        let _ = tracing::subscriber::set_global_default(ErrorLines(file));
        Ok(ErrorLog { path })
    }

    /// Formats the error, followed by the logged cause if that adds anything.
    pub fn explain(&self, error: &(dyn std::error::Error + 'static)) -> String {
        compose(
            &error_chain(error),
            &std::fs::read_to_string(&self.path).unwrap_or_default(),
        )
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn compose(error: &str, lines: &str) -> String {
    // A wrong command or working directory is the user's mistake, so libcontainer's context is
    // dropped from the message.
    if let Some(start) = error
        .find(EXEC_ERROR_PREFIX)
        .or_else(|| error.find(CHDIR_ERROR_PREFIX))
    {
        return error[start..].to_owned();
    }
    if let Some(mount) = lines.lines().find_map(failed_mount) {
        return mount;
    }
    if let Some(errno) = lines
        .lines()
        .find_map(|line| line.strip_prefix("failed to chdir e="))
    {
        return format!("{CHDIR_ERROR_PREFIX}: {errno}");
    }
    match lines.lines().next() {
        Some(cause) if !error.contains(cause) => format!("{error}: {cause}"),
        _ => error.to_owned(),
    }
}

/// Shortens the line of a failed mount. libcontainer prints the whole mount, including paths on the
/// node, before the cause.
fn failed_mount(line: &str) -> Option<String> {
    let (target, rest) = line
        .strip_prefix("failed to mount Mount { destination: ")?
        .split_once(", typ: ")?;
    let cause = rest.rsplit_once(" }: ")?.1;
    let is_in_kernel_fs = ["\"/proc/", "\"/sys/"]
        .iter()
        .any(|prefix| target.starts_with(prefix));
    let hint = if is_in_kernel_fs {
        " (below /proc and /sys only existing paths can be mounted over)"
    } else {
        ""
    };
    Some(format!("cannot mount a volume at {target}: {cause}{hint}"))
}

/// Reports a failed start as an OOM kill if the memory limit is small, and the container's init
/// process vanished or could not allocate memory.
pub fn blame_memory(message: String, limit: Option<i64>) -> String {
    const SMALL: i64 = 16 << 20;
    let symptoms = [
        "BrokenChannel",
        "channel connection broken",
        "Cannot allocate memory",
        "Device or resource busy",
    ];
    match limit {
        Some(limit @ 1..SMALL) if symptoms.iter().any(|symptom| message.contains(symptom)) => {
            format!("container init was OOM-killed: the memory limit of {limit} bytes is too low")
        }
        _ => message,
    }
}

fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        // When an exec into a running container fails, the error arrives padded with NUL bytes.
        let text = error.to_string().replace('\0', "");
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
        next = error.source();
    }
    parts.join(": ")
}

struct ErrorLines(File);

impl Subscriber for ErrorLines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let _ = (&self.0).write_all(format!("{}{}\n", line.message, line.fields).as_bytes());
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = format!("{value:?}").replace('\n', " ");
        if field.name() == "message" {
            self.message = value;
        } else {
            let _ = write!(self.fields, " {}={value}", field.name());
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_small_limit_is_blamed() {
        for (limit, blamed) in [
            (Some(16 << 10), true),
            (Some(1 << 30), false),
            (None, false),
        ] {
            let message = super::blame_memory("BrokenChannel".into(), limit);
            assert_eq!(message.contains("memory limit"), blamed, "{limit:?}");
        }
    }

    #[test]
    fn messages_name_the_logged_cause() {
        // Each row has libcontainer's error, the lines that it logged, and the resulting message.
        for (error, lines, want) in [
            (
                "failed to create container: exec: \"x\": no",
                "noise",
                "exec: \"x\": no",
            ),
            (
                "failed to mount",
                "failed to open /a err=ENOENT\nfailed to mount",
                "failed to mount: failed to open /a err=ENOENT",
            ),
            ("failed", "", "failed"),
            (
                "failed to prepare rootfs",
                "failed to mount Mount { destination: \"/a\", typ: None, gid_mappings: None }: no space",
                "cannot mount a volume at \"/a\": no space",
            ),
        ] {
            assert_eq!(super::compose(error, lines), want);
        }
    }
}
