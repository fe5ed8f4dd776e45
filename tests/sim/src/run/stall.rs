//! A fault of the Raft simulation: the leader's messages are held back and then delivered, as in
//! the socket buffers of a paused process. It tests that a deposed leader serves no stale read.

use std::time::Duration;

use tokio::time::sleep;

use crate::load::Client;
use crate::world::World;

/// The time between two phases of the fault. It is enough for a message and a disk flush.
const STEP: Duration = Duration::from_millis(100);

/// Stalls the messages of leader `id` for about `duration`.
///
/// It has three phases:
/// - The leader replicates a write, but the followers' responses are held back.
/// - The leader's outgoing messages are held back too. The other replicas elect a leader, which
///   accepts a write.
/// - The old leader receives a request for a consistent read, and then the held-back responses. It
///   must not take those responses as proof that it is still the leader.
///
/// The simulation's regular clients soon all wait for the stalled leader, so the fault uses three
/// clients of its own, numbered from `first_client`.
pub async fn stall(world: World, first_client: u64, id: u64, duration: Duration) {
    let client = |number: u64| Client::new(&world, first_client + number);
    let messages = async {
        world.network().stalled_to.insert(id);
        sleep(STEP).await;
        world.network().stalled_from.insert(id);
        sleep(duration + STEP * 2).await;
        world.trace(format_args!("the messages of {id} move again"));
        world.network().stalled_to.remove(&id);
        sleep(STEP).await;
        world.network().stalled_from.remove(&id);
    };
    let write_elsewhere = async {
        sleep(duration).await;
        if let Some((leader, _)) = world.leader() {
            client(1).write_on(leader).await;
        }
    };
    let read = async {
        sleep(duration + STEP * 2).await;
        client(2).read_on(id).await;
    };
    tokio::join!(biased; messages, client(0).write_on(id), write_elsewhere, read);
}
