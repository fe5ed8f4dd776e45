//! The response to a search of pod logs, as clients receive it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The size limit of one response's lines, as JSON.
pub const MAX_BYTES: usize = 4 << 20;
/// The bytes of a line's JSON, not counting the contents of its strings, plus room for the node's
/// name, which the server adds.
const LINE_OVERHEAD: usize = 224;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Results {
    /// Oldest first.
    pub lines: Vec<Line>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub truncated: Option<Truncated>,
    /// The nodes whose lines are missing.
    pub failed_nodes: Vec<FailedNode>,
    pub scanned_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Line {
    pub time: Timestamp,
    /// The node's name. The server sets it, and ignores any name that the node sends.
    pub node: String,
    pub pod: String,
    pub pod_deleted: bool,
    pub container: String,
    /// The container's restart count when it wrote the line.
    pub restart: u32,
    pub stream: Stream,
    /// The line as the container wrote it, with U+FFFD for invalid UTF-8. It can contain terminal
    /// escape sequences.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    Stdout,
    Stderr,
}

/// Marks incomplete results. All matches after `until` are included; a search that ends at `until`
/// finds the older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncated {
    pub limit: Limit,
    pub until: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Limit {
    /// More lines match than were asked for.
    Lines,
    /// The lines would exceed [`MAX_BYTES`].
    ResponseSize,
    /// A node ran out of time.
    Time,
    /// A node has read as much as one search may.
    ScannedBytes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedNode {
    pub node: String,
    pub reason: String,
}

impl Line {
    /// The bytes that the line counts towards [`MAX_BYTES`].
    #[must_use]
    pub fn size(&self) -> usize {
        let escaped_length = |byte: u8| match byte {
            // A control character takes at most the six bytes of `\u001f`.
            ..0x20 => 6,
            b'"' | b'\\' => 2,
            _ => 1,
        };
        let strings = [&self.pod, &self.container, &self.text];
        let bytes = strings.into_iter().flat_map(|text| text.bytes());
        LINE_OVERHEAD + bytes.map(escaped_length).sum::<usize>()
    }
}

impl Truncated {
    /// Of two truncations, the one with the later `until`.
    #[must_use]
    pub fn later(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        one.into_iter()
            .chain(other)
            .max_by_key(|truncated| truncated.until)
    }
}
