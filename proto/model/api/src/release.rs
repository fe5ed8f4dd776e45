//! The Kubernetes version that servers and nodes report.

pub const MAJOR: &str = "1";
pub const MINOR: &str = "37";
pub const GIT_VERSION: &str = concat!("v1.37.0+caravel-", env!("CARGO_PKG_VERSION"));

/// The labels of the metric `kubernetes_build_info`, sorted by name.
pub const BUILD_LABELS: [(&str, &str); 3] = [
    ("git_version", GIT_VERSION),
    ("major", MAJOR),
    ("minor", MINOR),
];
