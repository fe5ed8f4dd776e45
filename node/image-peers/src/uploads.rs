//! Limits how many image layers this node uploads at a time, in total and to each peer (another
//! node). A request over a limit is rejected, so that the peer tries a different node.

use std::sync::Arc;

use parking_lot::Mutex;

const MAX_UPLOADS: usize = 8;
/// The limit for one peer. It equals the number of layers that one pull downloads at a time.
const MAX_FOR_ONE_PEER: usize = 4;

/// The running uploads, each represented by the name of its receiver.
#[derive(Default)]
pub struct Uploads(Arc<Mutex<Vec<String>>>);

/// Counts as one running upload until it is dropped.
pub struct Permit {
    receivers: Arc<Mutex<Vec<String>>>,
    peer: String,
}

impl Uploads {
    pub fn admit(&self, peer: &str) -> Option<Permit> {
        let mut receivers = self.0.lock();
        let to_peer = receivers.iter().filter(|other| *other == peer).count();
        if receivers.len() >= MAX_UPLOADS || to_peer >= MAX_FOR_ONE_PEER {
            return None;
        }
        receivers.push(peer.to_owned());
        Some(Permit {
            receivers: self.0.clone(),
            peer: peer.to_owned(),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut receivers = self.receivers.lock();
        if let Some(position) = receivers.iter().position(|other| *other == self.peer) {
            receivers.swap_remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_peer_can_use_at_most_half_of_the_image_upload_slots() {
        let uploads = Uploads::default();
        let take_all = |peer| Vec::from_iter(std::iter::from_fn(|| uploads.admit(peer)));
        let greedy = take_all("greedy");
        let second = take_all("second");
        assert_eq!((greedy.len(), second.len()), (4, 4));
        assert!(uploads.admit("third").is_none());
        drop(greedy);
        assert_eq!(take_all("third").len(), 4);
    }
}
