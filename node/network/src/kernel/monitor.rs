//! Subscribes to netlink notifications about the machine's network configuration. A notification
//! only triggers a reconcile, which reads the current state from the kernel.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use tokio::io::unix::AsyncFd;

/// These counters include only this process's own nftables transactions.
static TRANSACTIONS_BEGUN: AtomicU64 = AtomicU64::new(0);
static TRANSACTIONS_ENDED: AtomicU64 = AtomicU64::new(0);

/// Marks a running nftables transaction of this process.
///
/// A large transaction overflows the buffer of every nftables subscription. If that overflow
/// counted as a change, each rebuild of a table would trigger the next one, without end. So an
/// overflow is ignored after this process's own transaction. If that hides another process's
/// change, the reconcilers' periodic checks find it.
pub(crate) struct OwnTransaction(());

impl OwnTransaction {
    pub fn begin() -> Self {
        TRANSACTIONS_BEGUN.fetch_add(1, SeqCst);
        Self(())
    }
}

impl Drop for OwnTransaction {
    fn drop(&mut self) {
        TRANSACTIONS_ENDED.fetch_add(1, SeqCst);
    }
}

/// A subscription in the network namespace in which it was opened.
pub struct Monitor {
    socket: AsyncFd<OwnedFd>,
    /// Decides whether a netlink datagram reports a change that the subscriber cares about.
    is_relevant: fn(&[u8]) -> bool,
    /// The value of `TRANSACTIONS_ENDED` at the last call of `drain`. It is `None` unless the
    /// subscription is for nftables.
    ended_at_last_drain: Option<AtomicU64>,
}

impl Monitor {
    /// Subscribes to changes of links, addresses, routes and the forwarding sysctls.
    pub fn links() -> io::Result<Self> {
        let groups = [
            libc::RTNLGRP_LINK,
            libc::RTNLGRP_IPV4_IFADDR,
            libc::RTNLGRP_IPV4_ROUTE,
            libc::RTNLGRP_IPV4_NETCONF,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
            libc::RTNLGRP_IPV6_IFADDR,
            libc::RTNLGRP_IPV6_ROUTE,
            libc::RTNLGRP_IPV6_NETCONF,
        ];
        Self::open(SockProtocol::NetlinkRoute, &groups, |datagram| {
            !renews_virtual_ip(datagram)
        })
    }

    /// Subscribes to changes of the Services' nftables table, by any process.
    pub fn rules() -> io::Result<Self> {
        let groups = [libc::NFNLGRP_NFTABLES.unsigned_abs()];
        Self::open(SockProtocol::NetlinkNetFilter, &groups, |datagram| {
            names_table(datagram, "caravel")
        })
    }

    /// Subscribes to changes of the NetworkPolicy tables, by any process.
    pub fn policies() -> io::Result<Self> {
        let groups = [libc::NFNLGRP_NFTABLES.unsigned_abs()];
        Self::open(SockProtocol::NetlinkNetFilter, &groups, |datagram| {
            names_table(datagram, crate::policy::TABLE)
        })
    }

    /// Subscribes to changes of the table that filters the VXLAN port, by any process.
    pub fn tunnel_guard() -> io::Result<Self> {
        let groups = [libc::NFNLGRP_NFTABLES.unsigned_abs()];
        Self::open(SockProtocol::NetlinkNetFilter, &groups, |datagram| {
            // This table, like the WireGuard one below, has the same name as the link that it
            // guards.
            names_table(datagram, crate::peers::tunnel::LINK)
        })
    }

    /// Subscribes to changes of the table that drops unencrypted pod traffic, by any process.
    pub fn wireguard_guard() -> io::Result<Self> {
        let groups = [libc::NFNLGRP_NFTABLES.unsigned_abs()];
        Self::open(SockProtocol::NetlinkNetFilter, &groups, |datagram| {
            names_table(datagram, caravel_wireguard::LINK)
        })
    }

    /// Subscribes to changes of the tables, chains and rules of other programs, iptables-nft among
    /// them.
    pub fn firewall() -> io::Result<Self> {
        let groups = [libc::NFNLGRP_NFTABLES.unsigned_abs()];
        Self::open(SockProtocol::NetlinkNetFilter, &groups, |datagram| {
            let ours = [
                "caravel",
                crate::policy::TABLE,
                crate::services::limits::TABLE,
                crate::peers::tunnel::LINK,
                caravel_wireguard::LINK,
            ];
            changes_rules(datagram) && !ours.iter().any(|table| names_table(datagram, table))
        })
    }

    fn open(
        protocol: SockProtocol,
        groups: &[u32],
        is_relevant: fn(&[u8]) -> bool,
    ) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        // Group numbers start at 1.
        let mut mask = 0;
        for group in groups {
            mask |= 1 << (group - 1);
        }
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, mask))?;
        // SAFETY: an OwnedFd is the same open descriptor for as long as it lives.
        #[allow(unsafe_code)]
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self {
            socket,
            is_relevant,
            ended_at_last_drain: (protocol == SockProtocol::NetlinkNetFilter)
                .then(|| TRANSACTIONS_ENDED.load(SeqCst).into()),
        })
    }

    /// Waits for a change. Cancel-safe.
    pub async fn changed(&self) {
        loop {
            match self.socket.readable().await {
                Ok(mut ready) => ready.clear_ready(),
                // This fails only when the Tokio runtime shuts down.
                Err(_) => return std::future::pending().await,
            }
            if self.drain() {
                return;
            }
        }
    }

    /// Discards the queued notifications, and returns whether any of them reported a relevant
    /// change.
    pub fn drain(&self) -> bool {
        let mut buffer = [0; 16 * 1024];
        let mut changed = false;
        let ended_at_previous_drain = self
            .ended_at_last_drain
            .as_ref()
            .map(|last| last.swap(TRANSACTIONS_ENDED.load(SeqCst), SeqCst));
        // This is true if any of our transactions had not yet ended at the previous drain.
        let has_own_transaction_run = || match ended_at_previous_drain {
            Some(ended) => TRANSACTIONS_BEGUN.load(SeqCst) != ended,
            None => false,
        };
        loop {
            match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => changed |= (self.is_relevant)(&buffer[..length]),
                // Notifications were dropped. That counts as a change, unless this process may have
                // caused the overflow.
                Err(Errno::ENOBUFS) => changed |= !has_own_transaction_run(),
                Err(Errno::EINTR) => {}
                Err(_) => return changed,
            }
        }
    }
}

/// Whether the notification only renews the lifetime of a virtual IP, which happens several times a
/// second. Caravel adds virtual IPs with the flag `IFA_F_DEPRECATED`, which identifies them here.
fn renews_virtual_ip(datagram: &[u8]) -> bool {
    // Bytes 4 and 5 are the message type, and byte 18 has the address's flags.
    let is_deprecated = |flags: &u8| u32::from(*flags) & libc::IFA_F_DEPRECATED != 0;
    datagram.get(4..6) == Some(&libc::RTM_NEWADDR.to_ne_bytes())
        && datagram.get(18).is_some_and(is_deprecated)
}

/// Whether the notification is about a table, a chain or a rule. The message types for these three
/// have lower numbers than the types for sets. Sets are ignored, because programs such as fail2ban
/// change them constantly.
fn changes_rules(datagram: &[u8]) -> bool {
    let Some(&[first, second]) = datagram.get(4..6) else {
        return false;
    };
    // The high byte of the type names the netfilter subsystem, and the low byte the message.
    let message_type = u16::from_ne_bytes([first, second]) & 0xff;
    i32::from(message_type) <= libc::NFT_MSG_DELRULE
}

/// Whether the notification is about `table`. Every nftables notification carries its table's name
/// as attribute 1.
fn names_table(datagram: &[u8], table: &str) -> bool {
    // Search the datagram for the bytes of that attribute: its length, its type 1, and the name.
    // The length includes the attribute's four-byte header and the name's terminating NUL.
    let length = u16::try_from(table.len() + 5).unwrap_or(0).to_ne_bytes();
    let attribute = [&length[..], &1u16.to_ne_bytes(), table.as_bytes(), b"\0"].concat();
    let mut windows = datagram.windows(attribute.len());
    windows.any(|window| window == attribute)
}
