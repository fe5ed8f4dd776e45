//! Runs the election for each virtual IP on its link (network interface), and answers ARP requests
//! and neighbour solicitations for the IPs that this machine owns.
//!
//! The machines that could own an IP broadcast their claims to it in *advertisement* frames. The
//! strongest claim wins, and the winner draws the IP's traffic to itself with a gratuitous ARP.
//!
//! The loop in [`announce`] has three steps:
//!
//! 1. `set_addresses` starts and stops elections, when the wanted IPs or the links have changed.
//! 2. `receive_frames` answers requests, and passes other machines' claims to the elections.
//! 3. `tick` advances the elections every 50 ms, and sends this machine's claims.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use futures::future::{OptionFuture, select_all};
use tokio::sync::watch;

use super::election::{ADVERTISEMENT_INTERVAL, Claim, Election, Fitness};
use super::frames::{self, Mac, ReceivedFrame};
use super::wire::{self, PacketSocket};
use crate::Monitor;
use crate::kernel::links::{Interface, LinkError, Links};

const TICK: Duration = Duration::from_millis(50);
/// The delay between a netlink event and the next listing of the links.
const LIST_LINKS_DELAY: Duration = Duration::from_millis(100);
const LIST_LINKS_PERIOD: Duration = Duration::from_secs(10);
/// The kernel removes the address of a killed or frozen owner after this many seconds.
const LEASE_SECONDS: u32 = 2;

/// How the traffic for a virtual IP is handled on its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The address is not assigned to any link, and nftables rules forward its traffic. None of the
    /// machine's programs is reachable at the address.
    Forwarded,
    /// The address is assigned to the owner's link, so the kernel answers ARP requests for it.
    /// It is *leased*: it has a lifetime of `LEASE_SECONDS`, which the owner keeps renewing.
    Local,
}

/// The addresses to announce, and how fit this node is to hold them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcements {
    /// The virtual IPs for which this machine is a candidate. An IP outside the machine's subnets
    /// is announced on the link that has the map's value, which is one of the machine's addresses.
    pub addresses: BTreeMap<IpAddr, Option<IpAddr>>,
    /// A machine of poor fitness owns an address only if there is no other candidate.
    pub fitness: Fitness,
    /// The cluster's generation, a number that rises when the cluster is restored or reset. If it
    /// is set, machines of an older generation must give up the addresses.
    pub generation: Option<u64>,
}

/// A network interface on which elections run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    index: u32,
    mac: Mac,
}

/// The state of one virtual IP.
struct Entry {
    link: Link,
    election: Election,
    is_leased: bool,
    /// For IPv6, the socket that keeps the link in the address's solicited-node multicast group.
    _group: Option<UdpSocket>,
}

/// This machine's part in all elections.
struct Speaker {
    id: u64,
    generation: Option<u64>,
    delivery: Delivery,
    links: Links,
    entries: BTreeMap<IpAddr, Entry>,
    /// The packet sockets, by link index and EtherType.
    sockets: BTreeMap<(u32, u16), PacketSocket>,
    next_advertisement: Instant,
}

/// Takes part in the elections for `wanted` until `stop` completes, and then releases its
/// addresses. `name` must be unique among the candidates. The addresses that this machine owns are
/// published to `owned`.
///
/// # Errors
/// When netlink cannot be opened.
pub async fn announce(
    name: &str,
    delivery: Delivery,
    mut wanted: watch::Receiver<Announcements>,
    owned: &watch::Sender<BTreeSet<IpAddr>>,
    stop: impl Future<Output = ()>,
) -> Result<(), LinkError> {
    let mut speaker = Speaker {
        id: hash(name),
        generation: None,
        delivery,
        links: Links::open()?,
        entries: BTreeMap::new(),
        sockets: BTreeMap::new(),
        next_advertisement: Instant::now(),
    };
    let mut stop = std::pin::pin!(stop);
    let mut monitor: Option<Monitor> = None;
    let (mut list_links_at, mut tick_at) = (Instant::now(), Instant::now());
    loop {
        // Keep the last known generation while `wanted` has none.
        speaker.generation = wanted.borrow().generation.or(speaker.generation);
        if list_links_at <= Instant::now() {
            let addresses = wanted.borrow_and_update().addresses.clone();
            // Watch the links only while there are addresses to announce.
            if addresses.is_empty() {
                monitor = None;
            } else if monitor.is_none() {
                monitor = Monitor::links().ok();
            }
            speaker.set_addresses(&addresses).await;
            list_links_at = Instant::now() + LIST_LINKS_PERIOD;
        }
        let fitness = wanted.borrow().fitness;
        speaker.receive_frames(fitness);
        if tick_at <= Instant::now() {
            speaker.tick(fitness, owned).await;
            tick_at = Instant::now() + TICK;
        }
        // Without elections, there is no need to wake up for ticks.
        let is_idle = speaker.entries.is_empty() && owned.borrow().is_empty();
        let wake_at = if is_idle { list_links_at } else { tick_at };
        let readable: Vec<_> = speaker
            .sockets
            .values()
            .map(|socket| Box::pin(socket.readable()))
            .collect();
        // `select_all` panics on an empty list.
        let any_readable = OptionFuture::from((!readable.is_empty()).then(|| select_all(readable)));
        tokio::select! {
            () = &mut stop => break,
            Ok(()) = wanted.changed() => list_links_at = Instant::now(),
            Some(()) = OptionFuture::from(monitor.as_ref().map(Monitor::changed)) => {
                list_links_at = list_links_at.min(Instant::now() + LIST_LINKS_DELAY);
            }
            Some(_) = any_readable => {}
            () = tokio::time::sleep_until(wake_at.into()) => {}
        }
    }
    // Release all addresses, so that another machine takes over without a timeout.
    speaker.set_addresses(&BTreeMap::new()).await;
    Ok(())
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the link of the narrowest segment (subnet) that contains `address`, or else the link
/// that has `fallback`. Returns `None` if that link is down.
fn link_for(all: &[Interface], address: IpAddr, fallback: Option<IpAddr>) -> Option<Link> {
    let segments = all
        .iter()
        .flat_map(|link| link.segments.iter().map(move |segment| (link, segment)));
    let nearest = segments
        .filter(|(_, segment)| segment.contains(&address))
        .max_by_key(|(_, segment)| segment.prefix_len());
    let link = nearest.map(|(link, _)| link).or_else(|| {
        all.iter()
            .find(|link| fallback.is_some_and(|own| link.has(own)))
    })?;
    if !link.is_running {
        return None;
    }
    Some(Link {
        index: link.index,
        mac: link.mac?,
    })
}

/// Compares a sender's generation with this machine's. They count as equal if either is missing,
/// because earlier releases neither send nor read a generation.
fn compare_generations(sender: Option<u64>, own: Option<u64>) -> Ordering {
    match (sender, own) {
        (Some(sender), Some(own)) => sender.cmp(&own),
        _ => Ordering::Equal,
    }
}

impl Speaker {
    /// Starts and stops elections so that they match `addresses`, and opens and closes their
    /// sockets.
    async fn set_addresses(&mut self, addresses: &BTreeMap<IpAddr, Option<IpAddr>>) {
        let all = match addresses.is_empty() {
            true => Vec::new(),
            false => match self.links.interfaces().await {
                Ok(all) => all,
                Err(error) => return tracing::warn!(%error, "cannot list the links"),
            },
        };
        let link_by_address = addresses
            .iter()
            .filter_map(|(ip, fallback)| Some((*ip, link_for(&all, *ip, *fallback)?)));
        let link_by_address: BTreeMap<IpAddr, Link> = link_by_address.collect();
        // Stop the election of each address that is no longer wanted or has moved to another link.
        // If this machine owned the address, it tells the others that the address is free.
        let leaving = self
            .entries
            .extract_if(.., |ip, entry| link_by_address.get(ip) != Some(&entry.link));
        let mut released = BTreeMap::<_, Vec<_>>::new();
        for (address, mut entry) in Vec::from_iter(leaving) {
            entry.end_lease(&self.links, address).await;
            if entry.election.is_owner() {
                released
                    .entry(entry.link)
                    .or_default()
                    .push((address, Claim::Released));
            }
        }
        self.advertise(released);
        // Start the missing elections, and collect the sockets that all elections need.
        let mut needed = BTreeSet::new();
        for (address, link) in link_by_address {
            let request_type = if address.is_ipv4() {
                frames::ARP
            } else {
                frames::IPV6
            };
            // With `Delivery::Local` the kernel answers the requests, so they need no socket.
            let needs_request_socket = self.delivery == Delivery::Forwarded;
            let ether_types = [
                Some(frames::ADVERTISEMENT),
                needs_request_socket.then_some(request_type),
            ];
            let socket_keys = ether_types
                .into_iter()
                .flatten()
                .map(|ether_type| (link.index, ether_type));
            needed.extend(socket_keys.clone());
            if let Err(error) = self.start_election(address, link, socket_keys) {
                tracing::warn!(%address, %error, "cannot announce the address");
            }
        }
        self.sockets.retain(|key, _| needed.contains(key));
    }

    fn start_election(
        &mut self,
        address: IpAddr,
        link: Link,
        socket_keys: impl Iterator<Item = (u32, u16)>,
    ) -> std::io::Result<()> {
        if self.entries.contains_key(&address) {
            return Ok(());
        }
        for key @ (link_index, ether_type) in socket_keys {
            if let std::collections::btree_map::Entry::Vacant(slot) = self.sockets.entry(key) {
                slot.insert(PacketSocket::open(link_index, ether_type)?);
            }
        }
        let group = match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(wire::join_solicited_group(link.index, address)?),
        };
        let entry = Entry {
            link,
            // The hash varies the election's timing, which spreads the IPs over the machines.
            election: Election::new(self.id, hash((self.id, address)), Instant::now()),
            is_leased: false,
            _group: group,
        };
        self.entries.insert(address, entry);
        Ok(())
    }

    fn receive_frames(&mut self, fitness: Fitness) {
        let now = Instant::now();
        for (&(link_index, _), socket) in &self.sockets {
            for frame in socket.receive() {
                match frame {
                    ReceivedFrame::Request { target, from } => {
                        let Some(entry) = self.entries.get(&target) else {
                            continue;
                        };
                        if entry.link.index == link_index && entry.election.is_owner() {
                            socket.send(&frames::reply_or_announcement(
                                entry.link.mac,
                                target,
                                Some(from),
                            ));
                        }
                    }
                    ReceivedFrame::Claims {
                        sender,
                        generation,
                        claims,
                    } => {
                        let generation_order = compare_generations(generation, self.generation);
                        // Ignore this machine's own frames, which arrive if it has two links on one
                        // segment. The ID alone does not identify them, because a machine of
                        // another generation may have the same name and so the same ID.
                        if sender == self.id && generation_order.is_eq() {
                            continue;
                        }
                        for (address, claim) in claims {
                            if let Some(entry) = self.entries.get_mut(&address)
                                && entry.link.index == link_index
                            {
                                entry.election.on_advertisement(
                                    (sender, generation_order),
                                    claim,
                                    fitness,
                                    now,
                                );
                            }
                        }
                    }
                }
            }
        }
    }

    async fn tick(&mut self, fitness: Fitness, owned: &watch::Sender<BTreeSet<IpAddr>>) {
        let now = Instant::now();
        let is_advertisement_due = self.next_advertisement <= now;
        if is_advertisement_due {
            self.next_advertisement = now + ADVERTISEMENT_INTERVAL;
        }
        let mut claims = BTreeMap::<_, Vec<_>>::new();
        for (&address, entry) in &mut self.entries {
            // `step.advertise` means that the claim must be sent right now. `step.announce` means
            // the same for a gratuitous ARP, or its IPv6 equivalent.
            let step = entry.election.tick(now);
            let link = entry.link;
            match entry.election.claim(fitness) {
                // This machine is on standby, and may just have lost the address.
                None => entry.end_lease(&self.links, address).await,
                Some(claim) if is_advertisement_due || step.advertise => {
                    claims.entry(entry.link).or_default().push((address, claim))
                }
                Some(_) => {}
            }
            // Add or renew the lease. It must exist before a gratuitous ARP draws traffic here.
            if self.delivery == Delivery::Local
                && entry.election.is_owner()
                && (is_advertisement_due || step.announce)
            {
                entry.is_leased = true;
                if let Err(error) = self
                    .links
                    .lease_address(link.index, address, LEASE_SECONDS)
                    .await
                {
                    tracing::warn!(%error, "cannot hold the address");
                }
            }
            if step.announce
                && let Some(socket) = self.sockets.get(&(link.index, frames::ADVERTISEMENT))
            {
                socket.send(&frames::reply_or_announcement(link.mac, address, None));
            }
        }
        self.advertise(claims);
        self.publish_owned(owned);
    }

    fn publish_owned(&self, owned: &watch::Sender<BTreeSet<IpAddr>>) {
        let won = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.election.is_owner());
        let current: BTreeSet<IpAddr> = won.map(|(address, _)| *address).collect();
        owned.send_if_modified(|published| {
            let has_changed = *published != current;
            *published = current;
            has_changed
        });
    }

    fn advertise(&self, claims: BTreeMap<Link, Vec<(IpAddr, Claim)>>) {
        for (link, claims) in claims {
            if let Some(socket) = self.sockets.get(&(link.index, frames::ADVERTISEMENT)) {
                frames::claims(link.mac, self.id, self.generation, &claims)
                    .iter()
                    .for_each(|frame| socket.send(frame));
            }
        }
    }
}

impl Entry {
    async fn end_lease(&mut self, links: &Links, address: IpAddr) {
        if self.is_leased {
            self.is_leased = false;
            // If the removal fails, the kernel removes the address when its lease expires.
            let _ = (links
                .remove_addresses(self.link.index, |assigned| assigned == address.into()))
            .await;
        }
    }
}
