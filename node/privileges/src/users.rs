//! The user IDs of the node's network services, such as the DNS server. They are not in
//! `/etc/passwd`, so an installation creates no users.

use std::sync::LazyLock;

/// The first service's ID. It is above the highest `runAsUser` that the API accepts, because a pod
/// with the same ID would share the kernel's per-user limits with the service.
const FIRST_UID: u32 = 4_000_000_000;
/// The first service's ID if the node runs in a user namespace of 65,536 IDs, such as an
/// unprivileged LXC container. It avoids the IDs just below 65,536, which images use.
const FIRST_UID_IN_NAMESPACE: u32 = 60_900;

/// One of the node's network services, each of which runs in its own process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Dns,
    Ingress,
    Balancer,
    WireGuard,
}

impl Service {
    /// The service's UID, which is also its GID. Returns `None` if this process is not root, or its
    /// user namespace does not map the service's ID.
    pub fn user(self) -> Option<u32> {
        static MAP: LazyLock<Option<String>> =
            LazyLock::new(|| std::fs::read_to_string("/proc/self/uid_map").ok());
        let uid = self.user_in(MAP.as_deref())?;
        nix::unistd::geteuid().is_root().then_some(uid)
    }

    /// Adds the service's index to `FIRST_UID` and to `FIRST_UID_IN_NAMESPACE`, and returns the
    /// first of the two IDs that `uid_map` contains. `uid_map` is `None` on a kernel without user
    /// namespaces.
    fn user_in(self, uid_map: Option<&str>) -> Option<u32> {
        let candidates = [FIRST_UID, FIRST_UID_IN_NAMESPACE].map(|first| first + self as u32);
        candidates
            .into_iter()
            .find(|id| uid_map.is_none_or(|map| is_mapped(*id, map)))
    }
}

/// Whether this UID belongs to a service. No container may run with such a UID.
pub fn is_reserved(uid: u32) -> bool {
    let services = [
        Service::Dns,
        Service::Ingress,
        Service::Balancer,
        Service::WireGuard,
    ];
    services
        .into_iter()
        .any(|service| service.user() == Some(uid))
}

fn is_mapped(id: u32, uid_map: &str) -> bool {
    uid_map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        matches!(numbers[..], [first, _, count] if (first..first + count).contains(&id.into()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_gets_a_uid_that_is_mapped_in_its_user_namespace() {
        for (map, expected) in [
            (None, Some(4_000_000_001)),
            (
                Some("         0          0 4294967295\n"),
                Some(4_000_000_001),
            ),
            (Some("0 1000 1\n1 100000 65536\n"), Some(60_901)),
            (Some("0 1000 1\n"), None),
        ] {
            assert_eq!(Service::Ingress.user_in(map), expected, "{map:?}");
        }
    }
}
