//! The event stream of `GetContainerEvents`. Events are computed only as the client reads them.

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
    due: VecDeque<Event>,
}

pub(super) async fn subscribe(
    inventory: Inventory,
    feed: &Feed,
) -> Result<BoxStream<'static, Result<ContainerEvent, Status>>, Status> {
    let full = || Status::resource_exhausted("too many clients are watching events");
    // Subscribe before taking the snapshot, so that no transition is lost in between.
    let transitions = feed.subscribe().ok_or_else(full)?;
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
        // The container's exit may have been received before its start, so check its state now.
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
