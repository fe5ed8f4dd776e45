//! Reads links, addresses, routes, rules and neighbours from the kernel.
//!
//! [`Links`] is a netlink socket in one network namespace.

use std::pin::pin;
use std::time::Duration;

use caravel_net::Family;
use futures::{Stream, StreamExt, TryStreamExt};
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Error, LinkGetRequest};

use super::routing::address_family;
use super::{ErrorContext, LinkError, Links, is_errno};

const MAX_DUMP_ATTEMPTS: usize = 100;
const DUMP_RETRY_DELAY: Duration = Duration::from_millis(10);

impl Links {
    pub(super) async fn all_links(&self) -> Result<Vec<LinkMessage>, LinkError> {
        let links = list(|| self.handle.link().dump().execute()).await;
        links.doing(|| "list links".into())
    }

    pub(super) async fn all_addresses(&self) -> Result<Vec<AddressMessage>, LinkError> {
        let addresses = list(|| self.handle.address().dump().execute()).await;
        addresses.doing(|| "list addresses".into())
    }

    /// Lists the family's routes in every table.
    pub(super) async fn all_routes(&self, family: Family) -> Result<Vec<RouteMessage>, LinkError> {
        let family = address_family(family);
        let routes = list(|| self.handle.route().dump().match_family(family).execute()).await;
        routes.doing(|| "list routes".into())
    }
}

/// Looks up one link. Returns `None` if it does not exist.
pub(super) async fn link(request: LinkGetRequest) -> Result<Option<LinkMessage>, Error> {
    let mut replies = pin!(request.execute());
    match replies.try_next().await {
        Err(error) if is_errno(&error, libc::ENODEV) => Ok(None),
        other => other,
    }
}

/// Collects a *dump*, netlink's list of all objects of one type. Starts again if a change, such as
/// a new pod's link, interrupts the dump.
pub(super) async fn list<T, S>(dump: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    for _ in 1..MAX_DUMP_ATTEMPTS {
        match collect(dump()).await {
            Err(Error::IncompleteDump) => {}
            // The kernel is still sending the rest of the interrupted dump.
            Err(error) if is_errno(&error, libc::EBUSY) => {}
            other => return other,
        }
        tokio::time::sleep(DUMP_RETRY_DELAY).await;
    }
    collect(dump()).await
}

/// Skips entries that cannot be decoded, so that another program's link, such as one whose name is
/// not UTF-8, does not hide the rest.
async fn collect<T>(dump: impl Stream<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    let (mut dump, mut entries) = (pin!(dump), Vec::new());
    while let Some(entry) = dump.next().await {
        match entry {
            Err(Error::NetlinkProtoError(error @ NetlinkProtoError::MalformedMessage { .. })) => {
                tracing::debug!("skipping an entry: {error}");
            }
            entry => entries.push(entry?),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated() {
        let attempts = Cell::new(0);
        let dump = || {
            attempts.set(attempts.get() + 1);
            let last = match attempts.get() {
                1 => Err(Error::IncompleteDump),
                _ => Ok(2),
            };
            futures::stream::iter([Ok(1), last])
        };
        assert_eq!(list(dump).await.unwrap(), [1, 2]);
    }

    #[test]
    fn a_link_that_cannot_be_decoded_does_not_hide_the_others() {
        if caravel_support::skip::without_root() {
            return;
        }
        let in_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let setup =
                r#"ip link add "$(printf 'br\377')" type bridge && ip link add br1 type bridge"#;
            let status = Command::new("sh").args(["-c", setup]).status();
            assert!(status.unwrap().success());
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            let names = runtime
                .unwrap()
                .block_on(async { Links::open()?.names("br").await });
            assert_eq!(names.unwrap(), ["br1"]);
        });
        in_namespace.join().unwrap();
    }
}
