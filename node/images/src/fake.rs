//! An in-memory image store for tests. A predicate decides which images its simulated registry has.
//!
//! Every image is public and has one layer, which does not exist on disk. A tag always refers to
//! the same image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use crate::formats::reference::{Reference, is_digest};
use crate::image::{Image, ImageConfig};
use crate::images::Images;
use crate::mutex::lock;
use crate::pull::PeerUse;
use crate::pull::credentials::Credential;
use crate::pull::flights::{PullError, Pulled, Reason};
use crate::store::StoreError;
use crate::store::blobs::digest_of;
use crate::store::settings::Settings;

/// The fake of [`crate::ImageStore`].
pub struct FakeImages {
    pull_time: Duration,
    is_available: Box<dyn Fn(&str) -> bool + Send + Sync>,
    settings: Settings,
    /// The images by ID. An image without references stays until the next garbage collection.
    images: Mutex<BTreeMap<String, Image>>,
    /// The number of calls to `reboot` so far.
    boots: AtomicU64,
}

impl FakeImages {
    /// The size of every image, in bytes.
    pub const IMAGE_SIZE: u64 = 50 << 20;

    /// A pull takes `pull_time`, and then succeeds if `is_available` accepts the normalized name,
    /// such as `docker.io/library/web:1`.
    pub fn new(
        pull_time: Duration,
        is_available: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            pull_time,
            is_available: Box::new(is_available),
            settings: Settings::default(),
            images: Mutex::default(),
            boots: AtomicU64::new(0),
        }
    }

    /// Lists the images that use disk space, including those that await garbage collection.
    pub fn stored(&self) -> Vec<Image> {
        lock(&self.images).values().cloned().collect()
    }

    /// Simulates a reboot. The pulls in progress fail, and complete images stay.
    pub fn reboot(&self) {
        self.boots.fetch_add(1, Ordering::Relaxed);
    }
}

fn image_of(name: &Reference) -> Image {
    let manifest_digest = name
        .digest
        .clone()
        .unwrap_or_else(|| digest_of(name.to_string().as_bytes()));
    let id = digest_of(manifest_digest.as_bytes());
    // `at` returns the reference `REPOSITORY@DIGEST`.
    let mut references = vec![name.at(&manifest_digest)];
    references.extend(name.digest.is_none().then(|| name.to_string()));
    Image {
        layers: vec![Path::new("/nonexistent/layers").join(&id)],
        id,
        references,
        size: FakeImages::IMAGE_SIZE,
        config: ImageConfig {
            cmd: vec!["/app".into()],
            ..ImageConfig::default()
        },
    }
}

fn normalize(reference: &str) -> Result<String, StoreError> {
    if is_digest(reference) {
        return Ok(reference.to_owned());
    }
    let name = Reference::parse(reference)?;
    Ok(name
        .digest
        .as_ref()
        .map_or_else(|| name.to_string(), |digest| name.at(digest)))
}

#[async_trait]
impl Images for FakeImages {
    async fn pull_for(
        &self,
        _: &str,
        reference: &str,
        _: &[Credential],
        _: PeerUse,
    ) -> Result<Pulled, PullError> {
        let name = Reference::parse(reference).map_err(|error| PullError {
            reason: Reason::InvalidImageName,
            message: error.to_string(),
        })?;
        let failed = |cause: &str| PullError {
            reason: Reason::ErrImagePull,
            message: format!("failed to pull and unpack image \"{name}\": {cause}"),
        };
        let boot = self.boots.load(Ordering::Relaxed);
        tokio::time::sleep(self.pull_time).await;
        if boot != self.boots.load(Ordering::Relaxed) {
            return Err(failed("the machine rebooted"));
        }
        if is_digest(reference) || !(self.is_available)(&name.to_string()) {
            return Err(failed("manifest unknown"));
        }
        let mut image = image_of(&name);
        let mut images = lock(&self.images);
        if let Some(present) = images.remove(&image.id) {
            image.references.extend(present.references);
        }
        image.references.sort();
        image.references.dedup();
        images.insert(image.id.clone(), image.clone());
        Ok(Pulled {
            image,
            origins: BTreeSet::new(),
            resolved_by: None,
        })
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn get(&self, reference: &str) -> Result<Option<Image>, StoreError> {
        let name = normalize(reference)?;
        let mut images = self.list()?.into_iter();
        Ok(images.find(|image| image.id == name || image.references.contains(&name)))
    }

    fn get_for(&self, reference: &str, _: &[Credential]) -> Result<Option<Image>, StoreError> {
        self.get(reference)
    }

    fn list(&self) -> Result<Vec<Image>, StoreError> {
        let mut images = self.stored();
        images.retain(|image| !image.references.is_empty());
        Ok(images)
    }

    fn list_for_status(&self) -> Result<Vec<Image>, StoreError> {
        self.list()
    }

    fn pinned(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    fn remove(&self, reference: &str) -> Result<bool, StoreError> {
        let name = normalize(reference)?;
        let mut existed = false;
        for image in lock(&self.images).values_mut() {
            if image.references.contains(&name) {
                existed = true;
                image.references.retain(|other| *other != name);
                // Removing the last tag also removes the digest references.
                if image.references.iter().all(|other| other.contains('@')) {
                    image.references.clear();
                }
            }
        }
        Ok(existed)
    }

    fn try_gc(&self, in_use: &BTreeSet<PathBuf>) -> Result<Option<u64>, StoreError> {
        let mut images = lock(&self.images);
        let garbage = images.extract_if(.., |_, image| {
            image.references.is_empty() && !image.layers.iter().any(|layer| in_use.contains(layer))
        });
        Ok(Some(garbage.map(|(_, image)| image.size).sum()))
    }

    fn collect_leftovers(&self) -> Result<u64, StoreError> {
        Ok(0)
    }
}
