//! Remembers which image each name referred to when a pod's credentials were checked.
//!
//! The container is then started from exactly that image. Otherwise a pod could get a private image
//! without credentials: between the check and the start, the tag could move to such an image, or
//! the pod's spec could be changed to name one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_images::{Image, Images, StoreError};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::container::label;

/// Pod UID -> image name -> image ID or digest reference.
#[derive(Default)]
pub(crate) struct VerifiedImages(Mutex<BTreeMap<String, BTreeMap<String, String>>>);

impl VerifiedImages {
    pub fn insert(&self, pod: &Pod, name: &str, image: &Image) {
        let uid = pod.metadata.uid().to_owned();
        self.0
            .lock()
            .entry(uid)
            .or_default()
            .insert(name.to_owned(), image.id.clone());
    }

    /// Records the images that the pod ran before the daemon restarted, from its containers' labels
    /// in the runtime. The pod's status is not used, because other clients can write to it.
    /// If containers have the same image name, the one with the highest restart count wins.
    pub fn adopt<'a>(
        &self,
        pod: &Pod,
        containers: impl Iterator<Item = &'a BTreeMap<String, String>>,
    ) {
        let runs = containers.filter_map(|labels| {
            let restart_count: u32 = labels.get(label::RESTART_COUNT)?.parse().ok()?;
            Some((
                restart_count,
                labels.get(label::REQUESTED_IMAGE)?,
                labels.get(label::IMAGE_ID)?,
            ))
        });
        // A later run is inserted later, and so replaces an earlier one.
        let runs_by_restart_count = BTreeSet::from_iter(runs);
        let uid = pod.metadata.uid().to_owned();
        let mut pods = self.0.lock();
        for (_, name, id) in runs_by_restart_count {
            pods.entry(uid.clone())
                .or_default()
                .insert(name.clone(), id.clone());
        }
    }

    pub fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    /// Returns a blocking function that looks up the verified image. If no image was verified for
    /// `name`, the function finds only an image that needs no credentials.
    pub fn lookup(
        &self,
        store: &Arc<dyn Images>,
        pod: &Pod,
        name: &str,
    ) -> impl FnOnce() -> Result<Option<Image>, StoreError> + Send + use<> {
        let uid = pod.metadata.uid();
        let verified_id = self
            .0
            .lock()
            .get(uid)
            .and_then(|images| images.get(name).cloned());
        let store = store.clone();
        let name = name.to_owned();
        move || match (store.get(&name)?, verified_id) {
            (Some(image), Some(id)) if image.id == id => Ok(Some(image)),
            // The name no longer refers to the verified image.
            (_, Some(id)) => store.get(&id),
            // With an empty list of credentials, `get_for` finds no private image.
            (_, None) => store.get_for(&name, &[]),
        }
    }
}
