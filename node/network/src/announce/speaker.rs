//! Runs the election for each virtual IP on its link, and answers ARP requests and neighbour
//! solicitations for the IPs that this machine owns.
//!
//! The machines that could own an IP *advertise* their *claims* to it in Ethernet broadcasts, and
//! the strongest claim wins. With `Delivery::Local`, the owner also *leases* the IP: it adds the IP
//! to its link with a lifetime of two seconds, and keeps renewing that lifetime.
//!
//! A *link* is a network interface, and its *segments* are its subnets.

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
    Local,
}

/// The addresses to announce, and how fit this node is to hold them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcements {
    /// The virtual IPs for which this machine is a candidate, each with an optional fallback
    /// address, which is one of the machine's own. A virtual IP that is on none of the machine's
    /// segments is announced on the link that has the fallback address.
    pub addresses: BTreeMap<IpAddr, Option<IpAddr>>,
    pub fitness: Fitness,
    /// The cluster's generation, a number that rises when the cluster is restored or reset. If it
    /// is set, machines of an older generation must give up the addresses.
    pub generation: Option<u64>,
}

/// The state of one virtual IP.
struct Entry {
    /// The index and the MAC address of the link on which the election runs.
    link: (u32, Mac),
    election: Election,
    is_leased: bool,
    /// For IPv6, the socket that keeps the link in the address's solicited-node multicast group.
    _group: Option<UdpSocket>,
}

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
    let (mut stop, mut monitor) = (std::pin::pin!(stop), None);
    let (mut list_links_at, mut tick_at) = (Instant::now(), Instant::now());
    loop {
        speaker.generation = wanted.borrow().generation.or(speaker.generation);
        if list_links_at <= Instant::now() {
            let addresses = wanted.borrow_and_update().addresses.clone();
            let is_needed = !addresses.is_empty();
            monitor = monitor
                .filter(|_| is_needed)
                .or_else(|| is_needed.then(Monitor::links)?.ok());
            speaker.set_addresses(&addresses).await;
            list_links_at = Instant::now() + LIST_LINKS_PERIOD;
        }
        let fitness = wanted.borrow().fitness;
        speaker.receive_frames(fitness);
        if tick_at <= Instant::now() {
            speaker.tick(fitness, owned).await;
            tick_at = Instant::now() + TICK;
        }
        let is_idle = speaker.entries.is_empty() && owned.borrow().is_empty();
        let readable: Vec<_> = speaker
            .sockets
            .values()
            .map(|wire| Box::pin(wire.readable()))
            .collect();
        let readable = OptionFuture::from((!readable.is_empty()).then(|| select_all(readable)));
        tokio::select! {
            () = &mut stop => break,
            Ok(()) = wanted.changed() => list_links_at = Instant::now(),
            Some(()) = OptionFuture::from(monitor.as_ref().map(Monitor::changed)) => {
                list_links_at = list_links_at.min(Instant::now() + LIST_LINKS_DELAY);
            }
            Some(_) = readable => {}
            () = tokio::time::sleep_until(if is_idle { list_links_at } else { tick_at }.into()) => {}
        }
    }
    speaker.set_addresses(&BTreeMap::new()).await;
    Ok(())
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Returns the link of the narrowest segment that contains `address`, or else the link that has
/// `fallback`. Returns `None` if that link is down.
fn link_for(all: &[Interface], address: IpAddr, fallback: Option<IpAddr>) -> Option<(u32, Mac)> {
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
    link.mac
        .filter(|_| link.is_running)
        .map(|mac| (link.index, mac))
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
        let link_by_address: BTreeMap<IpAddr, (u32, Mac)> = link_by_address.collect();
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
        let mut needed = BTreeSet::new();
        for (address, link) in link_by_address {
            let request_type = if address.is_ipv4() {
                frames::ARP
            } else {
                frames::IPV6
            };
            let sends_replies = self.delivery == Delivery::Forwarded;
            let kinds = [
                Some(frames::ADVERTISEMENT),
                sends_replies.then_some(request_type),
            ];
            let keys = kinds.into_iter().flatten().map(|kind| (link.0, kind));
            needed.extend(keys.clone());
            if let Err(error) = self.start_election(address, link, keys) {
                tracing::warn!(%address, %error, "cannot announce the address");
            }
        }
        self.sockets.retain(|key, _| needed.contains(key));
    }

    fn start_election(
        &mut self,
        address: IpAddr,
        link: (u32, Mac),
        sockets: impl Iterator<Item = (u32, u16)>,
    ) -> std::io::Result<()> {
        if self.entries.contains_key(&address) {
            return Ok(());
        }
        for key in sockets {
            if let std::collections::btree_map::Entry::Vacant(slot) = self.sockets.entry(key) {
                slot.insert(PacketSocket::open(key.0, key.1)?);
            }
        }
        let group = match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(wire::join_solicited_group(link.0, address)?),
        };
        let entry = Entry {
            link,
            election: Election::new(self.id, hash((self.id, address)), Instant::now()),
            is_leased: false,
            _group: group,
        };
        self.entries.insert(address, entry);
        Ok(())
    }

    fn receive_frames(&mut self, fitness: Fitness) {
        let now = Instant::now();
        for ((link, _), wire) in &self.sockets {
            for frame in wire.receive() {
                match frame {
                    ReceivedFrame::Request { target, from } => {
                        let entry = self
                            .entries
                            .get(&target)
                            .filter(|entry| entry.link.0 == *link);
                        if let Some(entry) = entry.filter(|entry| entry.election.is_owner()) {
                            wire.send(&frames::reply_or_announcement(
                                entry.link.1,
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
                        // A sender of an earlier release sends no generation and ignores this
                        // machine's generation, so the generations count as equal.
                        let both = generation.zip(self.generation);
                        let order = both.map_or(Ordering::Equal, |(other, own)| other.cmp(&own));
                        // Ignore this machine's own frames, which arrive if it has two links on one
                        // segment. The ID alone does not identify them, because a machine of
                        // another generation may have the same name and so the same ID.
                        if sender == self.id && order.is_eq() {
                            continue;
                        }
                        for (address, claim) in claims {
                            if let Some(entry) = self
                                .entries
                                .get_mut(&address)
                                .filter(|entry| entry.link.0 == *link)
                            {
                                entry.election.on_advertisement(
                                    (sender, order),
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
            // `step.advertise` asks for an immediate claim, and `step.announce` for a gratuitous
            // ARP or an unsolicited neighbour advertisement.
            let step = entry.election.tick(now);
            let (link, mac) = entry.link;
            match entry.election.claim(fitness) {
                None => entry.end_lease(&self.links, address).await,
                Some(claim) if is_advertisement_due || step.advertise => {
                    claims.entry(entry.link).or_default().push((address, claim))
                }
                Some(_) => {}
            }
            if self.delivery == Delivery::Local
                && entry.election.is_owner()
                && (is_advertisement_due || step.announce)
            {
                entry.is_leased = true;
                if let Err(error) = self.links.lease_address(link, address, LEASE_SECONDS).await {
                    tracing::warn!(%error, "cannot hold the address");
                }
            }
            if let Some(wire) = self
                .sockets
                .get(&(link, frames::ADVERTISEMENT))
                .filter(|_| step.announce)
            {
                wire.send(&frames::reply_or_announcement(mac, address, None));
            }
        }
        self.advertise(claims);
        let own = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.election.is_owner());
        let own: BTreeSet<IpAddr> = own.map(|(address, _)| *address).collect();
        owned.send_if_modified(|known| std::mem::replace(known, own.clone()) != own);
    }

    fn advertise(&self, claims: BTreeMap<(u32, Mac), Vec<(IpAddr, Claim)>>) {
        for ((link, mac), claims) in claims {
            if let Some(wire) = self.sockets.get(&(link, frames::ADVERTISEMENT)) {
                frames::claims(mac, self.id, self.generation, &claims)
                    .iter()
                    .for_each(|frame| wire.send(frame));
            }
        }
    }
}

impl Entry {
    async fn end_lease(&mut self, links: &Links, address: IpAddr) {
        if std::mem::take(&mut self.is_leased) {
            // If the removal fails, the kernel removes the address when its lease expires.
            let _ =
                (links.remove_addresses(self.link.0, |assigned| assigned == address.into())).await;
        }
    }
}
