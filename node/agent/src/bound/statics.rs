//! The actors of static pods.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::Bound;
use crate::pod::actor::Handed;
use crate::static_pods::{is_static, mirror};

impl Bound {
    pub(super) async fn mirrored(&mut self, pod: Pod, exists: bool) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.mirrors.send_modify(|known| {
            let known = known.get_or_insert_default();
            match exists {
                true => known.insert(uid, Arc::new(pod)),
                false => known.remove(&uid),
            };
        });
        self.follow_statics().await;
    }

    /// Begins and ends actors as the manifests say. Waits for the first list, so that the API's pods count for the room.
    pub(super) async fn follow_statics(&mut self) {
        let wanted = self.statics.borrow_and_update().clone();
        let Some(mirrors) = self.mirrors.borrow().clone() else {
            return;
        };
        for (uid, actor) in &self.actors {
            if is_static(uid) && !wanted.pods.contains_key(uid) {
                actor.send_if_modified(|handed| !std::mem::replace(&mut handed.gone, true));
            }
        }
        if wanted.complete {
            self.end_orphans(|uid| is_static(uid) && !wanted.pods.contains_key(uid));
        }
        for (uid, pod) in &wanted.pods {
            if self.has_ending(pod) {
                continue;
            }
            let mut pod = (**pod).clone();
            // The mirror remembers what the node told. Its phase is left out: nobody ends a static pod through the API.
            if let Some(mirror) = mirrors.values().find(|one| mirror::shows(one) == Some(uid)) {
                pod.status.clone_from(&mirror.status);
                pod.status.get_or_insert_default().phase = None;
            }
            self.apply(pod).await;
        }
    }

    /// An earlier pod of the same name ends first: it may hold the same ports and files.
    fn has_ending(&self, pod: &Pod) -> bool {
        let is_namesake = |handed: &Handed| {
            let other = &handed.pod.metadata;
            (&other.namespace, &other.name) == (&pod.metadata.namespace, &pod.metadata.name)
        };
        self.actors.values().any(|actor| {
            let handed = actor.borrow();
            handed.gone && is_namesake(&handed)
        })
    }
}
