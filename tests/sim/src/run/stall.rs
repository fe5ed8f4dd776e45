//! A leader whose messages wait and then arrive, as in the socket buffers of a process that is paused.

use std::time::Duration;

use tokio::time::sleep;

use crate::load::Client;
use crate::world::World;

/// Between two steps of a stall: long enough for a message and a flush.
const STEP: Duration = Duration::from_millis(100);

/// Stalls leader `id` with a write under way. It resumes with a read waiting, and receives old answers before any to its newer
/// requests. It has three clients of its own, numbered from `client`, because the others soon all wait for that leader.
pub async fn stall(world: World, client: u64, id: u64, lasts: Duration) {
    let client = |number: u64| Client::new(&world, client + number);
    let messages = async {
        world.network().stalled_to.insert(id);
        sleep(STEP).await;
        world.network().stalled_from.insert(id);
        sleep(lasts + STEP * 2).await;
        world.trace(format_args!("the messages of {id} move again"));
        world.network().stalled_to.remove(&id);
        sleep(STEP).await;
        world.network().stalled_from.remove(&id);
    };
    let write_elsewhere = async {
        sleep(lasts).await;
        if let Some((leader, _)) = world.leader() {
            client(1).write_on(leader).await;
        }
    };
    let read = async {
        sleep(lasts + STEP * 2).await;
        client(2).read_on(id).await;
    };
    tokio::join!(biased; messages, client(0).write_on(id), write_elsewhere, read);
}
