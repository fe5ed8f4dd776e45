//! The requests by which `caravel upgrade apply` replaces a daemon's binary, and their responses.
//! The command and the daemon may be of different releases, so fields are only ever added.
//!
//! The new binary is uploaded, verified, and started on *trial*. It is only installed if the trial
//! is confirmed in time. Otherwise the old binary runs again.

use crate::program::Checksum;
use http::Method;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The path prefix on a server. It is followed by `servers/ID/CALL` or `nodes/NAME/CALL`.
pub const PATH: &str = "/caravel/upgrade/";
/// The header that names the administrator for whom a server calls a node. A user cannot forge it
/// through `nodes/proxy`, which removes this header in every release.
pub const ON_BEHALF_OF: &str = "impersonate-user";
/// The largest body of an upload.
pub const CHUNK: usize = 1 << 20;
/// The size limit of the binary.
pub const MAX_PROGRAM: u64 = 1 << 30;
pub const MAX_RESPONSE: usize = 64 << 10;
pub const MAX_TRIAL: Duration = Duration::from_secs(3600);

/// Every call is idempotent, and returns the [`Status`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    Status,
    /// Like `Status`, but also checks for an [`Obstacle`].
    Inspect,
    /// The body is the part of the new binary at `offset`. `size` and `checksum` describe the whole
    /// binary.
    Upload {
        checksum: Checksum,
        offset: u64,
        size: u64,
    },
    /// Verifies the upload's checksum, and runs the uploaded binary once against the daemon's
    /// configuration.
    Verify(Checksum),
    /// Restarts the daemon with the uploaded binary. The daemon rolls back unless `Confirm` arrives
    /// within the given time.
    Start(Checksum, Duration),
    Confirm(Checksum),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// A random ID that changes with each start of the daemon. The server and the node of
    /// `caravel up` share it.
    pub instance: String,
    pub version: String,
    pub architecture: String,
    /// The checksum of the running binary.
    pub sha256: String,
    pub on_trial: bool,
    /// Whether this process has run a container, replaced the node's helper processes such as the
    /// DNS server, and reported its node Ready.
    pub node_ready: bool,
    /// Whether this is a server on trial that has not been the leader yet. It ignores
    /// [`Call::Confirm`] until it has been the leader.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub must_lead: bool,
    pub upload: Option<Upload>,
    /// Why the last trial was rolled back.
    pub rollback: Option<String>,
    pub obstacle: Option<Obstacle>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upload {
    pub sha256: String,
    pub bytes: u64,
    /// The uploaded binary's version, known once it is verified.
    pub version: Option<String>,
}

/// Why the machine does not accept an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Obstacle {
    /// True if this is deliberate: remote upgrades are disabled, or a package manager owns the
    /// binary.
    pub intended: bool,
    pub message: String,
}

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Refused(String),
    #[error("{0}: {1}")]
    Io(String, #[source] std::io::Error),
}

impl CallError {
    /// The HTTP status.
    pub fn code(&self) -> u16 {
        match self {
            Self::Invalid(_) => 400,
            Self::Refused(_) | Self::Io(..) => 409,
        }
    }
}

impl Call {
    pub fn method(&self) -> Method {
        match self {
            Self::Status | Self::Inspect => Method::GET,
            _ => Method::POST,
        }
    }

    /// The last segment of the path, and the query.
    pub fn target(&self) -> String {
        match self {
            Self::Status => "status".to_owned(),
            Self::Inspect => "inspect".to_owned(),
            Self::Upload {
                checksum,
                offset,
                size,
            } => format!("upload?sha256={checksum}&offset={offset}&size={size}"),
            Self::Verify(checksum) => format!("verify?sha256={checksum}"),
            Self::Start(checksum, timeout) => {
                format!("start?sha256={checksum}&seconds={}", timeout.as_secs())
            }
            Self::Confirm(checksum) => format!("confirm?sha256={checksum}"),
        }
    }

    /// # Errors
    /// An unknown name, another method, or a parameter that is missing or out of range.
    pub fn parse(method: &Method, name: &str, query: &str) -> Result<Self, CallError> {
        let text = |key: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            let found = pairs.find(|(name, _)| name == key);
            found.map(|(_, value)| value).unwrap_or_default()
        };
        let number = |key: &str, least: u64, most: u64| {
            let value = text(key).parse().ok();
            let value = value.filter(|value| (least..=most).contains(value));
            value.ok_or_else(|| {
                CallError::Invalid(format!("{key}: expected a number from {least} to {most}"))
            })
        };
        let checksum = || {
            let parsed = text("sha256").parse::<Checksum>();
            parsed.map_err(|why| CallError::Invalid(format!("sha256: {why}")))
        };
        let call = match name {
            "status" => Self::Status,
            "inspect" => Self::Inspect,
            "upload" => Self::Upload {
                checksum: checksum()?,
                offset: number("offset", 0, MAX_PROGRAM)?,
                size: number("size", 1, MAX_PROGRAM)?,
            },
            "verify" => Self::Verify(checksum()?),
            "start" => {
                let seconds = number("seconds", 1, MAX_TRIAL.as_secs())?;
                Self::Start(checksum()?, Duration::from_secs(seconds))
            }
            "confirm" => Self::Confirm(checksum()?),
            _ => return Err(CallError::Invalid("unknown step of an upgrade".to_owned())),
        };
        if call.method() != method {
            let expected = call.method();
            return Err(CallError::Invalid(format!("{name} needs {expected}")));
        }
        Ok(call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released daemons parse the recorded calls, so none of their lines may ever change.
    #[test]
    fn the_recorded_calls_and_status_are_read_and_written() {
        let recorded = include_str!("../../../../tests/upgrade/formats/upgrade-calls.txt");
        for line in recorded.lines() {
            let (method, target) = line.split_once(' ').unwrap();
            let (name, query) = target.split_once('?').unwrap_or((target, ""));
            let call = Call::parse(&method.parse().unwrap(), name, query).unwrap();
            assert_eq!(format!("{} {}", call.method(), call.target()), line);
        }
        let recorded = include_str!("../../../../tests/upgrade/formats/upgrade-status.json");
        let status: Status = serde_json::from_str(recorded).unwrap();
        let expected: serde_json::Value = serde_json::from_str(recorded).unwrap();
        assert_eq!(serde_json::to_value(status).unwrap(), expected);
    }

    #[test]
    fn malformed_calls_name_their_mistake() {
        let sum = format!("sha256={}", "a".repeat(64));
        #[rustfmt::skip]
        let cases = [
            (Method::GET, "confirm", sum.clone(), "confirm needs POST"),
            (Method::POST, "verify", "sha256=../x".to_owned(), "sha256: expected 64"),
            (Method::POST, "upload", format!("{sum}&offset=0&size=1073741825"), "size: expected"),
            (Method::POST, "upload", format!("{sum}&offset=-1&size=1"), "offset: expected"),
            (Method::POST, "start", format!("{sum}&seconds=0"), "seconds: expected"),
            (Method::POST, "other", sum, "unknown step"),
        ];
        for (method, name, query, expected) in cases {
            let error = Call::parse(&method, name, &query).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{name}?{query}: {error}");
        }
    }
}
