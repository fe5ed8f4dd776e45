//! Matches the hostnames of Gateway listeners and routes. A wildcard matches one or more DNS
//! labels, whereas a wildcard in an Ingress matches exactly one. The empty hostname matches any
//! host.

/// The length limit of a DNS name. A longer host matches only the empty hostname.
const MAX_LENGTH: usize = 253;

/// Whether a request's host is an IP address. No tenant owns an address, so the wildcard `*.0.2.10`
/// must not match `192.0.2.10`.
pub fn is_address(host: &str) -> bool {
    host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok()
}

/// Whether the hostname `pattern` matches `host`. `host` may itself be a wildcard.
pub fn matches(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix) && !is_address(host),
        None => pattern.is_empty() || pattern == host,
    }
}

pub fn intersect(one: &str, other: &str) -> bool {
    matches(one, other) || matches(other, one)
}

/// The hostnames that match `host`, the most specific first. Wildcards are returned without their
/// `*`, so `a.b.test` yields `a.b.test`, `.b.test`, `.test` and the empty string.
pub fn candidates(host: &str) -> impl Iterator<Item = &str> {
    let is_name = host.len() <= MAX_LENGTH && !host.starts_with('.');
    let host = if is_name { host } else { "" };
    let name = if is_address(host) { "" } else { host };
    let suffixes = name.match_indices('.').map(|(dot, _)| &name[dot..]);
    let exact = Some(host).filter(|host| !host.is_empty());
    exact.into_iter().chain(suffixes).chain([""])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_one_or_more_labels_but_no_ip_address() {
        for (pattern, host, expected) in [
            ("", "a.test", true),
            ("a.test", "a.test", true),
            ("*.test", "a.b.test", true),
            ("*.test", "*.b.test", true),
            ("*.b.test", "b.test", false),
            ("*.b.test", ".b.test", false),
            ("a.test", "", false),
            ("*.10", "192.0.2.10", false),
            ("*.10", "a.10", true),
            ("", "192.0.2.10", true),
        ] {
            assert_eq!(matches(pattern, host), expected, "{pattern} {host}");
            let is_candidate =
                candidates(host).any(|candidate| candidate == pattern.trim_start_matches('*'));
            assert_eq!(is_candidate, expected, "{pattern} {host}");
        }
    }
}
