//! The image that each name meant when a pod's credentials were checked.
//!
//! Until the container starts, the tag may move to a private image, or the pod's spec may be changed to name one.

use std::collections::BTreeMap;

use caravel_images::{Image, ImageStore, StoreError};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

/// Pod UID -> image name -> image ID.
#[derive(Default)]
pub(crate) struct VerifiedImages(Mutex<BTreeMap<String, BTreeMap<String, String>>>);

impl VerifiedImages {
    pub fn insert(&self, pod: &Pod, name: &str, image: &Image) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.0
            .lock()
            .entry(uid)
            .or_default()
            .insert(name.to_owned(), image.id.clone());
    }

    pub fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    /// A blocking lookup of the verified image, or else of one that any pod may use.
    pub fn lookup(
        &self,
        store: &ImageStore,
        pod: &Pod,
        name: &str,
    ) -> impl FnOnce() -> Result<Option<Image>, StoreError> + Send + use<> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let verified = self
            .0
            .lock()
            .get(uid)
            .and_then(|images| images.get(name).cloned());
        let store = store.clone();
        let name = name.to_owned();
        move || match (store.get(&name)?, verified) {
            (Some(image), Some(id)) if image.id == id => Ok(Some(image)),
            (_, Some(id)) => store.get(&id),
            (_, None) => store.get_for(&name, &[]),
        }
    }
}
