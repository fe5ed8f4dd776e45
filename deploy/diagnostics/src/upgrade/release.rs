//! Parses Caravel's versions, and lists the releases whose changes a running cluster would get by
//! upgrading to this binary.

use caravel_api::ResourceType;
use caravel_api::kinds::KINDS;

/// The releases that changed how stored objects behave.
const RELEASES: &[&str] = &["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32, u32);

impl Version {
    /// The version of this binary.
    pub fn own() -> Self {
        Self::parse(env!("CARGO_PKG_VERSION")).unwrap_or_default()
    }

    /// Parses a server's version, such as `0.3.0`, or a node's, such as `v1.37.0+caravel-0.3.0`.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text
            .split_once("+caravel-")
            .map_or(text, |(_, release)| release);
        let mut parts = text.split(['.', '-', '+']);
        let major = parts.next()?.parse().ok()?;
        let minor = parts.next()?.parse().ok()?;
        let patch = parts.next()?.parse().ok()?;
        Some(Self(major, minor, patch))
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// Returns the releases whose changes the oldest server or node does not have yet. `lacks_rpcs`
/// says whether the servers lack an RPC that this binary has, and `is_served` says whether they
/// serve a resource.
pub fn not_yet_applied(
    oldest: Option<Version>,
    lacks_rpcs: bool,
    is_served: impl Fn(&ResourceType) -> bool,
) -> Vec<&'static str> {
    let has_whole_api = !lacks_rpcs && KINDS.iter().all(|resource_type| is_served(resource_type));
    let has_runtime_classes = KINDS
        .iter()
        .any(|resource_type| resource_type.kind == "RuntimeClass" && is_served(resource_type));
    // An unknown version counts as 0.0.0, which lacks every release.
    let oldest = oldest.unwrap_or_default();
    missing_releases(oldest, has_runtime_classes, has_whole_api)
}

fn missing_releases(
    oldest: Version,
    has_runtime_classes: bool,
    has_whole_api: bool,
) -> Vec<&'static str> {
    let is_missing = |release: Version| match oldest {
        // Release 0.2.0 reports its version as 0.1.0. It can be recognized because it serves
        // RuntimeClasses.
        Version(0, 1, 0) if has_runtime_classes => release > Version(0, 2, 0),
        // An earlier development build has this binary's version, but only a part of its API. It
        // may lack this release's changes.
        _ if oldest == Version::own() && !has_whole_api => release >= oldest,
        _ => release > oldest,
    };
    let all = RELEASES.iter().copied();
    Vec::from_iter(all.filter(|release| Version::parse(release).is_some_and(is_missing)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_releases_that_a_cluster_lacks() {
        let own = Version::own().to_string();
        // Columns: the oldest version, whether the cluster serves RuntimeClasses, whether it serves
        // this binary's whole API, and the first release that it lacks.
        for (version, runtime_classes, whole_api, first) in [
            ("0.1.0", false, false, Some("0.2.0")),
            // This is release 0.2.0, which reports the wrong version.
            ("v1.37.0+caravel-0.1.0", true, false, Some("0.3.0")),
            ("0.3.0", true, true, Some("0.4.0")),
            ("0.4.0", true, true, Some("0.5.0")),
            ("0.5.0", true, true, Some("0.6.0")),
            ("0.6.0", true, true, Some("0.7.0")),
            (&own, true, true, None),
            ("10.0.0-rc.1", true, false, None),
        ] {
            let found =
                missing_releases(Version::parse(version).unwrap(), runtime_classes, whole_api);
            assert_eq!(found.first().copied(), first, "{version}");
        }
        assert_eq!(Version::parse("v1.36.2"), None);
    }
}
