//! The checks for a chaos run in which the cluster was restored from a backup.
//!
//! The run's *history*, the record of all client operations, is split at the restore, and each part
//! must be correct by itself. The second part begins with the objects of the backup.

use crate::history::{Action, Final, History, Operation, Outcome, Restored};
use crate::watchers::Seen;
use std::collections::BTreeMap;

/// Splits the history at the restore. The backup's objects are the final state of the first part,
/// and appear as the first writes of the second part.
pub fn split(history: &History, restored: &Restored) -> (History, History) {
    let is_later = |operation: &&Operation| match operation.outcome {
        // An acknowledged write goes by its revision: the restored cluster's revisions begin at
        // `since`. Any other operation goes by its start time.
        Outcome::Done { revision, .. } if operation.acknowledged().is_some() => {
            revision >= restored.since
        }
        _ => operation.invoked >= restored.at,
    };
    let (after, before): (Vec<_>, Vec<_>) = history.operations.iter().partition(is_later);
    let backup_writes = restored.objects.iter().filter_map(|object| {
        let value = object.values.last()?.clone();
        Some(Operation {
            server: "backup".to_owned(),
            key: object.key.clone(),
            action: Action::Create {
                value: value.clone(),
            },
            invoked: restored.at,
            returned: restored.at,
            outcome: Outcome::Done {
                value,
                revision: object.revision,
            },
        })
    });
    let backup_objects = restored.objects.iter().map(|object| Final {
        key: object.key.clone(),
        values: object.values.clone(),
    });
    let first = History {
        operations: before.into_iter().cloned().collect(),
        end: backup_objects.collect(),
        ..History::default()
    };
    let second = History {
        operations: backup_writes.chain(after.into_iter().cloned()).collect(),
        end: history.end.clone(),
        ..History::default()
    };
    (first, second)
}

/// Checks that no restored object is newer than the backup, and that each still has its restored
/// values at the end. Every write appends a value to its object, so there may be more by then.
pub fn check_objects_kept(end: &[Final], restored: &Restored, violations: &mut Vec<String>) {
    let final_values: BTreeMap<&str, &[String]> = end
        .iter()
        .map(|object| (object.key.as_str(), &object.values[..]))
        .collect();
    for object in &restored.objects {
        if object.revision > restored.revision {
            violations.push(format!(
                "{} came back with revision {}, later than the backup's {}",
                object.key, object.revision, restored.revision
            ));
        }
        let now = final_values
            .get(object.key.as_str())
            .copied()
            .unwrap_or_default();
        if !now.starts_with(&object.values) {
            violations.push(format!(
                "{} came back as {:?} and is {now:?} at the end",
                object.key, object.values
            ));
        }
    }
}

/// Checks that a watcher relisted after the restore, before it got any event of the restored
/// cluster.
pub fn check_relisted(seen: &[Seen], restored: &Restored) -> Result<(), String> {
    let revision = |item: &Seen| match *item {
        Seen::Listed(revision) | Seen::Change(revision) | Seen::Bookmark(revision) => revision,
    };
    match seen.iter().find(|item| revision(item) >= restored.since) {
        Some(Seen::Listed(_)) => Ok(()),
        Some(other) => Err(format!(
            "it did not relist after the restore, and saw {other:?}"
        )),
        None => Err("it never came back after the restore".to_owned()),
    }
}
