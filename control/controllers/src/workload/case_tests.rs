//! Runs the tables in `case_tests/`. For each row, one workload controller reconciles the row's
//! objects until nothing changes any more.
//!
//! A row has four columns: a description, the objects before, the expected creations (`+name`) and
//! deletions (`-name`), and the objects afterwards. The workload is always `a/w`. An object is
//! written as its name and some *words*. A word is a macro for a set of fields, defined by a line
//! such as `phase := {status: {phase: $1}}` and used as `phase=Failed`. `case_tests/common.txt` has
//! the details.
//!
//! This row expects a StatefulSet with ready pods 1 and 3 to create pod 0. Its last column is
//! empty:
//!
//! ```text
//! gaps are filled in order | w replicas=4; w-1,w-3 new | +w-0 |
//! ```

use std::collections::BTreeMap;

use caravel_api::{ApiError, KeyRange};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::{daemon_set, deployment, stateful_set};
use crate::batch::job;
use crate::engine::writes::execution::Execution;
use crate::testing::{cluster, name, now};
use crate::{Action, Controller, Outcomes, ReconcileContext, Settings};

const COMMON: &str = include_str!("case_tests/common.txt");
const MAX_RECONCILES: usize = 12;

/// The definitions of a table's words.
struct Vocabulary<'a>(BTreeMap<&'a str, &'a str>);

impl Vocabulary<'_> {
    /// Expands `text`, which is a list of words and an optional YAML mapping, to the fields of the
    /// object `name`.
    fn fields(&self, name: &str, text: &str) -> Value {
        let (words, yaml) = text.split_at(text.find('{').unwrap_or(text.len()));
        let mut fields = json!({});
        for word in words.split_whitespace() {
            let definition = self.expand(name, word);
            merge(&mut fields, self.fields(name, &definition));
        }
        let documents = caravel_yaml::documents_to_json(yaml.as_bytes(), &|_| true);
        for json in documents.expect(yaml) {
            merge(&mut fields, serde_json::from_slice(&json).unwrap());
        }
        fields
    }

    /// Returns the definition of a word such as `a=b/c`, with `$0` replaced by the object's `name`,
    /// `$1` by `b`, and `$2` by `c`.
    fn expand(&self, name: &str, word: &str) -> String {
        let mut parts = word.split(['=', '/']);
        let keyword = parts.next().unwrap();
        let mut definition = self.0.get(keyword).expect(word).replace("$0", name);
        for (index, argument) in parts.enumerate() {
            definition = definition.replace(&format!("${}", index + 1), argument);
        }
        definition
    }
}

fn merge(into: &mut Value, more: Value) {
    match (into, more) {
        (Value::Object(into), Value::Object(more)) => {
            for (key, value) in more {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Array(into), Value::Array(more)) => into.extend(more),
        (into, more) => *into = more,
    }
}

/// Whether `actual` has all fields and list items of `expected`. A missing number counts as zero.
fn contains(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(fields) => fields
            .iter()
            .all(|(key, field)| contains(&actual[key], field)),
        Value::Array(items) => items.iter().all(|item| {
            let mut candidates = actual.as_array().into_iter().flatten();
            candidates.any(|candidate| contains(candidate, item))
        }),
        _ => actual == expected || (actual.is_null() && expected == 0),
    }
}

/// Parses a column such as `a,b pod ready; c pod` into pairs of an object's name and its words.
fn clauses(column: &str) -> impl Iterator<Item = (&str, &str)> {
    let clauses = column.split(';').map(str::trim);
    clauses.filter(|text| !text.is_empty()).flat_map(|text| {
        let (names, words) = text.split_once(' ').expect(text);
        names.split(',').map(move |name| (name, words))
    })
}

/// Replaces a random or hashed name by one that a table can predict. A pod is named after its node,
/// its Job index, or else the order of its creation (`w-p1`). A ReplicaSet or ControllerRevision is
/// named `w-new`.
fn renamed(action: Action, created_pods: &mut usize) -> Action {
    let mut action = action.built();
    match &mut action {
        Action::Isolated(group) => {
            *group = group
                .drain(..)
                .map(|one| renamed(one, created_pods))
                .collect();
        }
        // Only pods are created without a name, because they use `generateName`.
        Action::Create { object, .. } if object.name().is_none() => {
            let pod = serde_json::from_value(object.to_value()).unwrap();
            let node = daemon_set::nodes::target(&pod).map(str::to_owned);
            let index = job::member::index(&pod).map(|index| index.to_string());
            *created_pods += 1;
            let suffix = node.or(index).unwrap_or_else(|| format!("p{created_pods}"));
            object.set_name(format!("w-{suffix}"));
        }
        Action::Create { object, .. } if object.to_value()["apiVersion"] == "apps/v1" => {
            object.set_name("w-new".into());
        }
        _ => {}
    }
    action
}

/// Reconciles until nothing changes. Returns the creations and deletions, and the resulting objects
/// by name.
///
/// Two names stand for pseudo-objects, which are not in the store:
///
/// - In the input, `admission` makes writes fail. Each write is logged as a line such as
///   `create pod a/w-0`, and is refused if that line starts with the text in the field `refuses`.
/// - In the output, `controller` holds the Events and the seconds until the requeue.
async fn settle(
    controller: &Controller,
    mut objects: BTreeMap<&str, Value>,
) -> (String, BTreeMap<String, Value>) {
    let admission = objects.remove("admission").unwrap_or_default();
    // No line starts with "nothing", so by default no write is refused.
    let refused_prefix = admission["refuses"].as_str().unwrap_or("nothing");
    let (store, executor) = cluster(&Vec::from_iter(objects.values().map(Value::to_string))).await;
    *executor.refuse.lock() = Some((refused_prefix.to_owned(), ApiError::bad_request("denied")));
    let (event_sender, mut event_receiver) = mpsc::channel(1000);
    let execution = Execution {
        executor: &*executor,
        epoch: store.leadership().borrow().unwrap(),
        identity: "test",
        events: &event_sender,
    };
    let mut last_outcomes = Outcomes::default();
    let mut created_pods = 0;
    for _ in 0..MAX_RECONCILES {
        let snapshot = store.snapshot();
        let context = ReconcileContext {
            last: &last_outcomes,
            now: now(),
            settings: &Settings::default(),
            leader_since: now(),
            first_seen: &|_| now(),
        };
        let plan = (controller.reconcile)(&snapshot.clone().into(), &name("a/w"), &context);
        let plan = plan.unwrap();
        let actions = plan
            .actions
            .into_iter()
            .map(|one| renamed(one, &mut created_pods));
        let mut outcomes = execution.plan(actions.collect(), None).await.outcomes;
        // Pass the controller's retry counters on to the next reconcile.
        outcomes.counters = plan.counters;
        let has_written = store.snapshot().revision() != snapshot.revision();
        // The controller may react to a refusal, so that counts as a change too.
        let refusals_changed = outcomes.refused.len() != last_outcomes.refused.len();
        if has_written || refusals_changed {
            last_outcomes = outcomes;
            continue;
        }
        // This reconcile has changed nothing, so collect the result.
        let mut stored = BTreeMap::new();
        for entry in snapshot.list(&KeyRange::all()) {
            let object = serde_json::from_slice(&entry.json).unwrap();
            stored.insert(entry.meta.name.clone(), object);
        }
        let events = std::iter::from_fn(|| event_receiver.try_recv().ok())
            .map(|record| json!({"reason": record.reason, "message": record.message}));
        let timer = plan.again_at.map(|at| at.as_second() - now().as_second());
        let report = json!({"timer": timer, "events": Vec::from_iter(events)});
        stored.insert("controller".to_owned(), report);
        return (changes(&executor.log.lock(), refused_prefix), stored);
    }
    ("endless writes".to_owned(), BTreeMap::new())
}

/// Reduces the log of writes to the accepted creations and deletions. For example, the line `create
/// pod a/w-0` becomes `+w-0`.
fn changes(log: &[String], refused_prefix: &str) -> String {
    let accepted = log.iter().filter(|line| !line.starts_with(refused_prefix));
    let changes = accepted.filter_map(|line| {
        let (_, name) = line.split_once('/')?;
        match line.split_once(' ')?.0 {
            "create" => Some(format!("+{name}")),
            "delete" => Some(format!("-{name}")),
            _ => None,
        }
    });
    Vec::from_iter(changes).join(" ")
}

/// Runs each row of `table`: builds the row's objects from their words, reconciles them with
/// [`settle`], and compares the changes and the resulting objects with the row's last two columns.
async fn run(controller: &Controller, table: &str) {
    let mut vocabulary = Vocabulary(BTreeMap::new());
    let mut failures = Vec::new();
    let lines = COMMON.lines().chain(table.lines());
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some((word, definition)) = line.split_once(" := ") {
            vocabulary.0.insert(word, definition);
            continue;
        }
        let columns = Vec::from_iter(line.split('|').map(str::trim));
        let [case, given, expected_changes, expected_objects] = columns[..] else {
            panic!("not four columns: {line}");
        };
        let mut objects = BTreeMap::new();
        // The word `GIVEN` defines the objects that all rows of a table have.
        for (name, words) in clauses(vocabulary.0["GIVEN"]).chain(clauses(given)) {
            let object = objects.entry(name).or_insert(Value::Null);
            merge(object, vocabulary.fields(name, words));
        }
        let (changes, stored) = settle(controller, objects).await;
        if changes != expected_changes {
            failures.push(format!("{case}: {changes:?}, not {expected_changes:?}"));
            continue;
        }
        for (name, words) in clauses(expected_objects) {
            let object = stored.get(name).expect(line);
            for word in words.split_whitespace() {
                // With a leading `!`, the object must not have the word's fields.
                let fields = vocabulary.fields(name, word.trim_start_matches('!'));
                let must_have_fields = !word.starts_with('!');
                let has_fields = contains(object, &fields);
                if has_fields != must_have_fields {
                    failures.push(format!("{case}: {name} is not {word}: {object}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn deployments() {
    let table = include_str!("case_tests/deployment.txt");
    run(&deployment::CONTROLLER, table).await;
}

#[tokio::test]
async fn daemon_sets() {
    let table = include_str!("case_tests/daemon_set.txt");
    run(&daemon_set::CONTROLLER, table).await;
}

#[tokio::test]
async fn stateful_sets() {
    let table = include_str!("case_tests/stateful_set.txt");
    run(&stateful_set::CONTROLLER, table).await;
}

#[tokio::test]
async fn jobs() {
    run(&job::CONTROLLER, include_str!("case_tests/job.txt")).await;
}
