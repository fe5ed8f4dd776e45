//! A pod without a socket, for tests on paused time. A real socket does not work there, because
//! Tokio advances the paused clock whenever it is idle, even if the kernel still has data to
//! deliver.

use std::cell::RefCell;
use std::net::SocketAddr;

use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{Receiver, Sender, channel};

pub(crate) const ADDRESS: ([u8; 4], u16) = ([192, 0, 2, 80], 80);

thread_local!(static POD: RefCell<Option<Sender<DuplexStream>>> = const { RefCell::new(None) });

/// Receives this thread's connections to [`ADDRESS`].
pub(crate) fn listen() -> Receiver<DuplexStream> {
    let (sender, connections) = channel(1024);
    POD.set(Some(sender));
    connections
}

pub(super) fn connect(address: SocketAddr) -> Option<DuplexStream> {
    (address == SocketAddr::from(ADDRESS)).then(|| {
        let (near, far) = duplex(64 << 10);
        POD.with_borrow(|pod| _ = pod.as_ref().map(|pod| pod.try_send(far)));
        near
    })
}
