//! Checks that the fast paths for encoding an object for storage give the same results as `plain`,
//! the reference encoder, for every built-in kind. A *history* is a random object and a series of
//! random edits of it. `CARAVEL_SEEDS` sets the number of histories for each kind.

mod generator;

use bytes::Bytes;
use caravel_api::{Encoded, KINDS, ResourceType, Revision};
use caravel_codec::tape::Tape;
use caravel_registry::Object;
use caravel_schema::managed::{self, Lists, Scope};
use caravel_store::{Change, Expect, Store, Txn};
use generator::{Generator, WORDS};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{EMPTY_MANAGED_FIELDS, Stored, Target, for_comparison, for_storage, plain, text};
use crate::write::stored::is_cacheable;

/// The managedFields after `manager` has updated `old` to `new`.
fn managed_fields_after(
    target: &Target,
    manager: &str,
    new: &dyn Object,
    old: Option<&Stored>,
) -> Bytes {
    let writer = managed::Writer {
        manager,
        api_version: "v1",
        subresource: "",
        scope: Scope::ALL,
        now: Default::default(),
    };
    let lists = Lists {
        stored: &old.map_or(EMPTY_MANAGED_FIELDS, Stored::managed_fields),
        sent: None,
    };
    let (old, new) = for_comparison(new, old);
    let old = old.as_deref().map(|old| Tape::new(old).unwrap());
    let (new, ty) = (
        Tape::new(&new).unwrap(),
        caravel_registry::types(&target.resource_type),
    );
    managed::track_update(old.as_ref().map(Tape::root), new.root(), lists, ty, &writer).into()
}

/// Compares two documents, and shows only the text around their first difference.
fn assert_same(name: &str, actual: &[u8], expected: &[u8]) {
    let common = actual
        .iter()
        .zip(expected)
        .take_while(|(a, b)| a == b)
        .count();
    let [actual, expected] = [actual, expected].map(|json| {
        let around = &json[common.saturating_sub(120)..json.len().min(common + 120)];
        String::from_utf8_lossy(around).into_owned()
    });
    assert_eq!(actual, expected, "{name}");
}

/// Stores an object, and loads it twice: through the store's cache, which enables the fast paths,
/// and by decoding it in full.
async fn store_and_load(store: &Store, target: &Target, object: Encoded) -> [Stored; 2] {
    let (key, expect) = (target.key(), Expect::Any);
    store
        .commit(Txn::new().with(Change::Put {
            key,
            expect,
            object,
        }))
        .await
        .unwrap();
    let entry = store.snapshot().entry(&target.key()).unwrap();
    let whole = || {
        let object = target.resource().decode_stored(&entry.json).unwrap();
        Stored::whole(entry.clone(), entry.json.clone(), object)
    };
    let cached = is_cacheable(target).then(|| Stored::cached(target.resource(), entry.clone()));
    [cached.map_or_else(whole, Result::unwrap), whole()]
}

/// Checks one history, and returns its number of writes. Seed 0 only creates an object, with every
/// field set. Any other seed creates an object with few fields, and then edits it repeatedly.
async fn check_history(store: &Store, resource_type: &'static ResourceType, seed: u64) -> usize {
    let kind_seed = resource_type.definition.bytes().map(u64::from).sum::<u64>();
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed << 32 | kind_seed),
        // The chance that a field is set.
        density: if seed == 0 { 1.0 } else { 0.2 },
        open: Vec::new(),
    };
    let target = Target::new(&resource_type.into(), "", "name", "");
    let ty = caravel_registry::types(resource_type.storage_type());
    let (mut value, mut old) = (generator.value(ty), None::<[Stored; 2]>);
    let writes = if seed == 0 { 1 } else { 8 };
    for write in 0..writes {
        let name = format!("{}, seed {seed}, write {write}", resource_type.definition);
        let mut new = match target
            .resource()
            .decode_stored(value.to_string().as_bytes())
        {
            // A random edit may remove a required field.
            Err(error) if write > 0 && error.to_string().contains("missing field") => return write,
            new => new.unwrap(),
        };
        // The previous version, in the two forms that `store_and_load` returns.
        let [from_cache, decoded] = [0, 1].map(|index| old.as_ref().map(|old| &old[index]));
        new.meta_mut().managed_fields = None;
        new.meta_mut().resource_version =
            decoded.and_then(|old| old.object.meta().resource_version.clone());

        // The fast paths rely on the Rust types writing their keys in sorted order.
        let sorted = serde_json::from_slice::<Value>(&new.to_vec()).unwrap();
        let spec = caravel_codec::splice::find(&new.to_vec(), &["spec"]).map(<[u8]>::to_vec);
        assert_eq!(
            spec,
            sorted.get("spec").map(|spec| spec.to_string().into_bytes()),
            "{name}"
        );

        // The words include characters that need escaping in JSON.
        let manager = generator.pick(&WORDS[..4]);
        let list = managed_fields_after(&target, manager, &*new, decoded);
        assert_same(
            &name,
            &managed_fields_after(&target, manager, &*new, from_cache),
            &list,
        );
        let expected = plain(&target, &*new, &list).unwrap();
        let actual = for_storage(&target, &*new, &list, from_cache).unwrap();
        // `at` returns the JSON with a resourceVersion filled in.
        assert_same(&name, &actual.at(Revision(7)), &expected.at(Revision(7)));
        assert_eq!(
            format!("{:?}", actual.meta),
            format!("{:?}", expected.meta),
            "{name}"
        );
        let has_fast_path = text::object(&target, &*new, None).is_some();
        assert!(has_fast_path || resource_type.kind == "PodPreset", "{name}");

        let loaded = store_and_load(store, &target, expected).await;
        let json = target.resource().encode_stored(&*loaded[1].object);
        value = serde_json::from_slice::<Value>(&json).unwrap();
        match ty
            .child("status")
            .filter(|_| generator.rng.random_bool(0.5))
        {
            Some(status) => generator.edit(&mut value["status"], status),
            None => generator.edit(&mut value, ty),
        }
        old = Some(loaded);
    }
    writes
}

#[tokio::test]
async fn fast_paths_give_the_same_managed_fields_and_bytes_for_every_kind() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    let store = Store::memory().await.unwrap();
    let kinds = KINDS
        .iter()
        .filter(|kind| kind.is_stored() && kind.conversion.is_none());
    let (mut histories, mut writes) = (0, 0);
    for resource_type in kinds {
        for seed in 0..seeds {
            histories += 1;
            writes += check_history(&store, resource_type, seed).await;
        }
    }
    assert!(writes > 3 * histories, "{writes} writes");
}
