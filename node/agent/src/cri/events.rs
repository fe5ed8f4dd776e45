//! The event stream of `GetContainerEvents`. Events are computed only as the client reads them.
//!
//! The runtime publishes *transitions*, such as the start of a container. A `Tracker` turns each
//! transition into the CRI events that follow from it. An `Inventory` reads the current state of
//! sandboxes and containers, which each event carries.

use std::collections::VecDeque;

use caravel_cri::events::{Event, Feed, Stage, Tracker, Transition};
use caravel_kubelet::cri::ContainerEvent;
use caravel_runtime::ContainerExit;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{broadcast, mpsc};
use tonic::Status;

use super::inventory::Inventory;

struct Subscription {
    inventory: Inventory,
    transitions: mpsc::Receiver<Transition>,
    exits: broadcast::Receiver<ContainerExit>,
    tracker: Tracker,
    /// The events that are ready to be sent to the client.
    due: VecDeque<Event>,
}

pub(super) async fn subscribe(
    inventory: Inventory,
    feed: &Feed,
) -> Result<BoxStream<'static, Result<ContainerEvent, Status>>, Status> {
    let too_many_clients = || Status::resource_exhausted("too many clients are watching events");
    // Subscribe before taking the snapshot, so that no transition is lost in between.
    let transitions = feed.subscribe().ok_or_else(too_many_clients)?;
    let exits = inventory.runtime.exits();
    let subscription = Subscription {
        tracker: Tracker::new(&inventory.all().await?),
        inventory,
        transitions,
        exits,
        due: VecDeque::new(),
    };
    let events = futures::stream::try_unfold(subscription, |mut subscription| {
        caravel_host::offload(async move {
            let event = subscription.next().await?;
            Ok(Some((event, subscription)))
        })
    });
    Ok(events.boxed())
}

impl Subscription {
    async fn next(&mut self) -> Result<ContainerEvent, Status> {
        let event = loop {
            if let Some(event) = self.due.pop_front() {
                break event;
            }
            let transition = tokio::select! {
                biased;
                transition = self.transitions.recv() => transition,
                exit = self.exits.recv() => exit.ok().map(|exit| Transition::Exited { id: exit.id }),
            };
            let why = "the client fell behind and has missed events: list, and watch again";
            let transition = transition.ok_or_else(|| Status::resource_exhausted(why))?;
            self.due.extend(self.tracker.apply(transition));
        };
        let ids = self.tracker.containers_of(&event.pod);
        let snapshot = self.inventory.only(Some(&event.pod), &ids).await?;
        // Starts and exits arrive on different channels, so the tracker may have received the exit
        // first, and ignored it because it did not know the container yet. Check the container's
        // state now, so that the client still gets the exit.
        let has_exited =
            (snapshot.container(&event.id)).is_ok_and(|found| !found.state.is_running());
        if event.stage == Stage::Started && has_exited {
            let id = event.id.clone();
            self.due
                .extend(self.tracker.apply(Transition::Exited { id }));
        }
        Ok(event.message(&snapshot, caravel_host::clock::machine_now()))
    }
}
