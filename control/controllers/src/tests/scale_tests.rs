//! Tests two rules for every controller in [`crate::CONTROLLERS`]: a controller's work does not
//! grow with the number of unrelated objects, and a controller misses no change. `rule_tests` and
//! `staleness_tests` check further rules.
//!
//! Work is measured in *visits*, the number of stored objects and index entries that are read.
//!
//! A *wake* is a controller's event handler, which maps a changed object to the keys to reconcile.
//! If reconciling a key that is not queued would write something, a wake has missed a change.
//! `Harness::plans_without_a_wake` returns such writes.
//!
//! A new controller needs objects in `scale_tests/*.yaml` that give it work to do.
//! `every_controller_is_exercised` fails until those objects are added.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::Key;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::CONTROLLERS;

mod rule_tests;
mod staleness_tests;
mod testing;

use testing::Harness;

/// The objects that all applications share, and that a cluster has only once.
const SHARED: &str = include_str!("scale_tests/shared.yaml");
/// One application with a node of its own. `APP` is its name, and `NUM` its number.
const APPLICATION: &str = include_str!("scale_tests/application.yaml");

/// The controllers that are exempt from the first rule, each with the reason why it must read every
/// object of a kind.
const MAY_GROW: &[(&str, &str)] = &[];

fn parse(yaml: &str) -> Vec<Value> {
    let documents = caravel_yaml::documents_to_json(yaml.as_bytes(), &|_| true).unwrap();
    let with_identity = |json: &Vec<u8>| {
        let mut object: Value = serde_json::from_slice(json).unwrap();
        let uid = format!(
            "{}-{}",
            object["kind"].as_str().unwrap(),
            object["metadata"]["name"].as_str().unwrap()
        );
        let metadata = &mut object["metadata"];
        metadata["uid"] = uid.into();
        metadata["generation"] = 1.into();
        metadata["creationTimestamp"] = crate::testing::NOW.into();
        object
    };
    documents.iter().map(with_identity).collect()
}

fn application(number: usize) -> Vec<Value> {
    let named = APPLICATION.replace("APP", &format!("app{number:03}"));
    parse(&named.replace("NUM", &number.to_string()))
}

/// A cluster with these applications. It has *settled*, which means that no key is queued.
async fn cluster(numbers: impl IntoIterator<Item = usize>) -> Harness {
    let mut harness = Harness::new().await;
    for object in parse(SHARED)
        .into_iter()
        .chain(numbers.into_iter().flat_map(application))
    {
        harness.put(&object).await;
    }
    harness.settle().await;
    harness
}

/// The most visits that each controller makes in one wake or reconcile while one application is
/// created, changed and deleted. The cluster also has `others` applications whose names sort before
/// that application, and as many that sort after it.
async fn peak_visits(others: usize) -> BTreeMap<&'static str, u64> {
    const MEASURED: usize = 50;
    let unrelated = (1..=others).flat_map(|distance| [MEASURED - distance, MEASURED + distance]);
    let mut harness = cluster(unrelated).await;
    harness.peak_visits.clear();
    let objects = application(MEASURED);
    for object in &objects {
        harness.put(object).await;
    }
    harness.settle().await;
    for object in &objects {
        harness
            .edit(&testing::key_of(object), |stored| {
                stored["metadata"]["labels"]["touched"] = "yes".into();
                stored["metadata"]["generation"] = 2.into();
            })
            .await;
        harness.settle().await;
    }
    for object in &objects {
        harness.delete(&testing::key_of(object)).await;
        harness.settle().await;
    }
    harness.peak_visits
}

#[tokio::test]
async fn work_does_not_grow_with_unrelated_objects() {
    const MANY: usize = 16;
    let few = peak_visits(1).await;
    let many = peak_visits(MANY).await;
    // The larger cluster has 30 more applications, so a controller that lists all objects of a kind
    // makes at least 30 more visits there. A difference below `MANY` is tolerated, because
    // generated names change the order of lookups.
    let mut grown = Vec::new();
    for (name, after) in many {
        let before = few.get(name).copied().unwrap_or(0);
        let is_exempt = MAY_GROW.iter().any(|(exempt, _)| *exempt == name);
        if !is_exempt && after >= before + MANY as u64 {
            grown.push(format!("{name}: {before} -> {after}"));
        }
    }
    assert!(
        grown.is_empty(),
        "these controllers scan; give them an index:\n{}",
        grown.join("\n")
    );
}

#[tokio::test]
async fn every_controller_is_exercised() {
    let harness = cluster([1]).await;
    let woken: BTreeSet<&str> = harness.peak_visits.keys().copied().collect();
    let names = CONTROLLERS.iter().map(|controller| controller.name);
    let idle: Vec<&str> = names
        .filter(|name| !woken.contains(name) || !harness.has_reconciled(name))
        .collect();
    assert!(
        idle.is_empty(),
        "add objects to scale_tests/*.yaml for {idle:?}"
    );
}

#[tokio::test]
async fn a_namespace_that_is_created_late_wakes_its_workloads() {
    let objects = [parse(SHARED), application(1)].concat();
    let (namespaces, others): (Vec<_>, Vec<_>) = objects
        .iter()
        .partition(|object| object["kind"] == "Namespace");
    let mut harness = Harness::new().await;
    for batch in [others, namespaces] {
        for object in batch {
            harness.put(object).await;
        }
        harness.settle().await;
    }
    let missed = harness.plans_without_a_wake();
    assert!(missed.is_empty(), "{missed:#?}");
}

#[tokio::test]
async fn a_volume_that_is_created_again_wakes_its_lost_claim() {
    let mut harness = cluster([1]).await;
    for volume in application(1) {
        if volume["kind"] == "PersistentVolume" {
            harness.delete(&testing::key_of(&volume)).await;
            harness.settle().await;
            harness.put(&volume).await;
            harness.settle().await;
        }
    }
    let missed = harness.plans_without_a_wake();
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Changes or deletes a random stored object, or restores one of `originals`. Returns a description
/// of the change.
async fn mutate(harness: &mut Harness, originals: &[Value], random: &mut StdRng) -> String {
    let original = originals.choose(random).unwrap();
    let key: Key = harness.keys().choose(random).unwrap().clone();
    let pick: usize = random.random_range(0..1000);
    match random.random_range(0..12) {
        0..3 => {
            harness.restore(original).await;
            return format!("restored {}", testing::key_of(original));
        }
        3 | 4 => harness.delete(&key).await,
        5 => {
            harness
                .edit(&key, |object| object["metadata"]["labels"] = json!({}))
                .await
        }
        6 => {
            harness
                .edit(&key, |object| {
                    object["metadata"]["labels"]["app"] = format!("app00{}", 1 + pick % 2).into()
                })
                .await
        }
        7 => {
            harness
                .edit(&key, |object| {
                    object["metadata"]["ownerReferences"] = json!([])
                })
                .await
        }
        8 => {
            harness
                .edit(&key, |object| {
                    object["metadata"]["deletionTimestamp"] = crate::testing::NOW.into();
                    object["metadata"]["deletionGracePeriodSeconds"] = 0.into();
                })
                .await
        }
        9 => {
            harness
                .edit(&key, |object| remove_field(object, "spec", pick))
                .await
        }
        10 => {
            harness
                .edit(&key, |object| remove_field(object, "status", pick))
                .await
        }
        _ => {
            harness
                .edit(&key, |object| object["status"] = "cannot be decoded".into())
                .await
        }
    }
    format!(
        "changed {key} to {}",
        harness.stored(&key).unwrap_or_default()
    )
}

/// Removes one field of `object[part]`. The random number `pick` selects the field.
fn remove_field(object: &mut Value, part: &str, pick: usize) {
    let Some(fields) = object[part]
        .as_object_mut()
        .filter(|fields| !fields.is_empty())
    else {
        return;
    };
    let name = fields.keys().nth(pick % fields.len()).unwrap().clone();
    // Validation would not let a user remove these fields.
    if !["selector", "template", "containers"].contains(&name.as_str()) {
        fields.remove(&name);
    }
    if part == "spec" {
        let generation = object["metadata"]["generation"].as_i64().unwrap_or(0);
        object["metadata"]["generation"] = (generation + 1).into();
    }
}

#[tokio::test]
async fn the_second_volume_that_refers_to_a_claim_is_unbound() {
    let mut harness = cluster([]).await;
    // Reconcile all queued keys on the same snapshot, as concurrent workers may.
    harness.plans_concurrently = true;
    let spec = "storageClassName: manual, accessModes: [ReadWriteOnce]";
    let volume = |name: &str| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{{spec}, capacity: {{storage: 1Gi}}, \
             claimRef: {{namespace: a, name: c, uid: PersistentVolumeClaim-c}}}}}}"
        )
    };
    let claim = format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: c, namespace: a}}, \
         spec: {{{spec}, resources: {{requests: {{storage: 1Gi}}}}}}}}"
    );
    let objects = [volume("v1"), volume("v2"), claim].map(|yaml| parse(&yaml).remove(0));
    for object in &objects {
        harness.put(object).await;
    }
    harness.settle().await;
    // Recreate a race in which both volumes refer to the claim before it is bound. The claim can
    // have only one volume, so the second (`spare`) must be released.
    let [_, spare, claim] = objects.each_ref().map(testing::key_of);
    let unbind = |claim: &mut Value| {
        claim["spec"]["volumeName"] = Value::Null;
        claim["metadata"]["annotations"] = json!({});
    };
    harness.edit(&claim, unbind).await;
    let refer_to_claim = |volume: &mut Value| volume["spec"] = objects[1]["spec"].clone();
    harness.edit(&spare, refer_to_claim).await;
    harness.settle().await;
    assert_eq!(harness.plans_without_a_wake(), []);
    let spare = harness.stored(&spare).unwrap();
    assert_eq!(spare["spec"]["claimRef"]["uid"], Value::Null);
}

#[tokio::test]
async fn an_object_with_a_missing_owner_is_deleted_once_the_crd_of_that_owner_exists() {
    let mut harness = cluster([]).await;
    let objects = parse(
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: m, namespace: a, ownerReferences: [{apiVersion: late.example/v1, kind: X, name: o, uid: o}]}}\n---\n\
         {apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: xs.late.example}, \
          spec: {group: late.example, scope: Namespaced, names: {plural: xs, singular: x, kind: X, listKind: XList}, versions: [{name: v1, served: true, storage: true}]}}",
    );
    let (dependent, crd) = (&objects[0], &objects[1]);
    harness.put(dependent).await;
    harness.settle().await;
    assert!(harness.stored(&testing::key_of(dependent)).is_some());

    harness.put(crd).await;
    harness.settle().await;
    assert!(harness.stored(&testing::key_of(dependent)).is_none());
}

/// Checks that no controller misses a random change. After the cluster has settled, reconciling a
/// key that is not queued must plan no writes.
#[tokio::test]
async fn every_change_enqueues_all_keys_that_need_reconciling() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    let originals = [parse(SHARED), application(1), application(2)].concat();
    let mut missed: BTreeMap<&str, String> = BTreeMap::new();
    for seed in 0..seeds {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut harness = cluster([1, 2]).await;
        harness.plans_concurrently = seed % 2 == 1;
        for _ in 0..60 {
            let change = mutate(&mut harness, &originals, random).await;
            harness.settle().await;
            for (controller, plan) in harness.plans_without_a_wake() {
                let report =
                    || format!("{controller}, seed {seed}: {plan}  after the test {change:.600}");
                missed.entry(controller).or_insert_with(report);
            }
            harness.settle().await;
        }
    }
    let reports: Vec<String> = missed.into_values().collect();
    assert!(
        reports.is_empty(),
        "these controllers lack a wake:\n{}",
        reports.join("\n")
    );
}
