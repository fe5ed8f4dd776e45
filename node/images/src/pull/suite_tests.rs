//! Runs the same tests against the real image store and against its fake.

use std::collections::BTreeSet;
use std::time::Duration;

use super::testing::{Content, Registry};
use crate::formats::platform::architecture;
use crate::{FakeImages, Images, PeerUse, Reason};

const APP: &str = "a.test/team/app:1";

/// Expects a registry that has only the image `APP`.
async fn suite(images: &dyn Images) {
    // Pulls for the namespace `default`, without credentials and without help from other nodes.
    let pull = |name: &'static str| images.pull_for("default", name, &[], PeerUse::Nothing);
    for (name, reason) in [
        ("a.test/team/app:2", Reason::ErrImagePull),
        ("Not A Name", Reason::InvalidImageName),
    ] {
        assert_eq!(pull(name).await.unwrap_err().reason, reason);
    }
    assert_eq!(images.get(APP).unwrap(), None);

    let image = pull(APP).await.unwrap().image;
    assert_eq!(pull(APP).await.unwrap().image, image);
    assert_eq!(image.references.len(), 2, "a tag and a digest");
    for name in image.references.iter().chain([&image.id]) {
        assert_eq!(images.get(name).unwrap().unwrap(), image);
        assert_eq!(images.get_for(name, &[]).unwrap().unwrap(), image);
    }
    // Garbage collection keeps an image that is still referenced. `gc` takes the layers that
    // containers use, and returns the number of bytes that it has freed.
    let none_in_use = BTreeSet::new();
    images.collect_leftovers().unwrap();
    images.gc(&none_in_use).unwrap();
    assert_eq!(
        images.list_for_status().unwrap(),
        std::slice::from_ref(&image)
    );
    assert!(images.pinned().is_empty());

    assert!(images.remove(APP).unwrap());
    assert!(!images.remove(APP).unwrap());
    assert!(images.list().unwrap().is_empty());
    assert_eq!(images.get(&image.id).unwrap(), None);
    images.gc(&BTreeSet::from_iter(image.layers)).unwrap();
    assert!(
        images.gc(&none_in_use).unwrap() > 0,
        "the layer stayed while it was in use"
    );
    assert_eq!(images.gc(&none_in_use).unwrap(), 0);
}

#[tokio::test]
async fn suite_on_the_store() {
    let mut content = Content::default();
    content.image(architecture(), "hello");
    let registry = Registry::start(content, |_, reply| reply).await;
    let (_directory, store) = registry.store();
    suite(&store).await;
}

#[tokio::test]
async fn suite_on_the_fake() {
    // The arguments are the duration of a pull, and which images exist in the registry.
    let images = FakeImages::new(Duration::ZERO, |name| name == APP);
    suite(&images).await;
    assert!(images.stored().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_reboot_of_the_fake_keeps_only_complete_images() {
    let images = FakeImages::new(Duration::from_secs(5), |_| true);
    let pull = |name: &'static str| images.pull_for("default", name, &[], PeerUse::Nothing);
    let complete = pull(APP).await.unwrap().image;
    let (interrupted, ()) = tokio::join!(pull("other"), async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        images.reboot();
    });
    assert!(interrupted.is_err());
    assert_eq!(images.stored(), [complete]);
}
