//! Identifies a request's *holder*: the user, namespace or address that is charged for what the
//! request takes from the server's shared pools, such as memory and connections. When a pool is
//! full, the holder that uses the most is refused (`docs/project/pools.md`).

use caravel_auth::UserInfo;
use std::net::IpAddr;
use std::sync::Arc;

/// The party that a request's resources are charged to. Every response carries it as an extension.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holder {
    /// The server's own work.
    #[default]
    Server,
    /// Anonymous clients, and connections that have not authenticated yet.
    Address(IpAddr),
    /// All service accounts of a namespace, since a tenant can create any number of them. The
    /// service accounts of `kube-system` count as separate users instead.
    Namespace(Arc<str>),
    User(Arc<str>),
}

impl Holder {
    pub(crate) fn of(user: &UserInfo, address: Option<IpAddr>) -> Self {
        match (user.as_service_account(), address) {
            (Some((namespace, _)), _) if namespace != "kube-system" => {
                Self::Namespace(namespace.into())
            }
            (_, Some(address)) if user.is_anonymous() => Self::address(address),
            _ => Self::User(user.name.as_str().into()),
        }
    }

    /// The holder for a client address. IPv6 addresses are grouped by their /64, because one host
    /// may use a whole /64.
    pub(crate) fn address(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
            address @ IpAddr::V4(_) => address,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_grouped_by_namespace_and_ipv6_addresses_by_prefix() {
        let account = |namespace, name| UserInfo::service_account(namespace, name, "uid");
        let anonymous = UserInfo::anonymous;
        let from = |user: UserInfo, address: &str| Holder::of(&user, address.parse().ok());
        // Each case has the holders of two requests, and whether they are the same holder.
        #[rustfmt::skip]
        let cases = [
            (from(account("a", "x"), "::1"), from(account("a", "y"), "10.0.0.1"), true),
            (from(account("a", "x"), "::1"), from(account("b", "x"), "::1"), false),
            (from(account("kube-system", "x"), ""), from(account("kube-system", "y"), ""), false),
            (from(anonymous(), "fd00::1"), from(anonymous(), "fd00::2"), true),
            (from(anonymous(), "::ffff:10.0.0.1"), from(anonymous(), "::ffff:10.0.0.2"), false),
        ];
        for (one, other, are_same) in cases {
            assert_eq!(one == other, are_same, "{one:?} {other:?}");
        }
    }
}
