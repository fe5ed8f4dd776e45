//! One search over a namespace's logs on this node, in steps that the caller schedules. It covers
//! *live* files, which are below `/var/log/pods`, and *kept* files, which were moved to the
//! archive.
//!
//! Each file is read backwards by a *cursor*, and the search always continues with the file whose
//! unread part is newest. A search that stops early has therefore found all matches after some
//! time, and reports that time. For example, if two files have been read back to 10:05 and 10:02,
//! the search continues with the first file. If it stopped now, it would report 10:05.
//!
//! `Search::new` lists the files, `advance` reads blocks until the caller pauses it, and `finish`
//! returns the matches.

mod cursor;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use caravel_api::Selector;
use caravel_log_search::wire::{Request, Summary};
use caravel_log_search::{Limit, Line, MAX_LINES, Matcher, Newest, Query, Stream, Truncated};
use jiff::Timestamp;

use crate::archive::{Archive, Source};
use crate::files::{self, LogName};
use cursor::Cursor;

/// Why the query of a search is invalid.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error(transparent)]
    Selector(#[from] caravel_api::selector::BadSelector),
    #[error(transparent)]
    Pattern(#[from] caravel_log_search::PatternError),
}

pub struct Search {
    matcher: Matcher,
    /// The end of the query's time range.
    until: Timestamp,
    max_scanned_bytes: u64,
    /// The pods that the query selects.
    sources: Vec<Source>,
    /// The unfinished files, each with its pod's index in `sources`. The key is the latest possible
    /// time of the file's unread lines, and a number that makes the key unique.
    cursors: BTreeMap<(Timestamp, usize), (Cursor, usize)>,
    /// The newest matches so far, up to the requested number of lines.
    newest: Newest,
    scanned_bytes: u64,
}

impl Search {
    /// Prepares a search by listing its files. An error describes what is wrong with the query.
    pub fn new(
        archive: &Archive,
        request: &Request,
        max_scanned_bytes: u64,
    ) -> Result<Self, QueryError> {
        let query = &request.query;
        let selector = Selector::parse(&query.label_selector)?;
        let mut sources = archive.sources(&request.namespace);
        sources.retain(|source| selects(query, &selector, source));
        let mut cursors = BTreeMap::new();
        for (index, source) in sources.iter().enumerate() {
            // A static pod can outlive its namespace, which may then be created again. Its lines
            // from before that creation belong to the deleted namespace, and are left out. Static
            // pods are the only ones without a `revision` (resource version).
            let since = match source.record.revision {
                Some(_) => query.since,
                None => query.since.max(request.namespace.created),
            };
            for mut cursor in cursors_of(source, query.container.as_deref()) {
                cursor.restrict(since, query.until);
                if let Some(unread_until) = cursor.unread_until() {
                    let number = cursors.len();
                    cursors.insert((unread_until, number), (cursor, index));
                }
            }
        }
        Ok(Self {
            matcher: query.pattern.compile()?,
            until: query.until,
            max_scanned_bytes,
            sources,
            cursors,
            newest: Newest::new(query.lines.min(MAX_LINES)),
            scanned_bytes: 0,
        })
    }

    /// The latest possible time of an unread line, if such a line could still be a result.
    fn unread_until(&self) -> Option<Timestamp> {
        let ((unread_until, _), _) = self.cursors.last_key_value()?;
        self.newest.wants(*unread_until).then_some(*unread_until)
    }

    fn is_over_budget(&self) -> bool {
        self.scanned_bytes >= self.max_scanned_bytes
    }

    /// Continues the search, and pauses as soon as `should_pause` returns true. `should_pause` is
    /// called after each line. Returns whether there is more to search.
    pub fn advance(&mut self, should_pause: &mut dyn FnMut() -> bool) -> bool {
        while self.has_more() {
            let Some(((_, number), (mut cursor, source_index))) = self.cursors.pop_last() else {
                break;
            };
            let source = &self.sources[source_index];
            let name = cursor.name.clone();
            self.scanned_bytes += cursor.read_block(&mut |line, since| {
                // Skip lines after `until` before the costly match. A client resumes a timed-out
                // search with an earlier `until`, and must not time out on the same lines again.
                let is_too_new = name.last_written > self.until
                    && line
                        .timestamp
                        .parse()
                        .is_ok_and(|time: Timestamp| time > self.until);
                let is_match = !is_too_new && self.matcher.matches(line.content);
                if is_match && let Ok(time) = line.timestamp.parse() {
                    let is_in_range = (since..=self.until).contains(&time);
                    if is_in_range && self.newest.wants(time) {
                        self.newest.push(to_line(source, &name, time, line));
                    }
                }
                // The cursor reads on for as long as this closure returns true.
                !should_pause()
            });
            // Put an unfinished file back, under the time that it has now reached.
            if let Some(unread_until) = cursor.unread_until() {
                self.cursors
                    .insert((unread_until, number), (cursor, source_index));
            }
            if should_pause() {
                break;
            }
        }
        self.has_more()
    }

    fn has_more(&self) -> bool {
        self.unread_until().is_some() && !self.is_over_budget()
    }

    /// Returns the matches so far, oldest first. If the search is unfinished, the summary blames
    /// the byte limit if that was reached, and otherwise the time limit.
    #[must_use]
    pub fn finish(self) -> (Vec<Line>, Summary) {
        let limit = if self.is_over_budget() {
            Limit::ScannedBytes
        } else {
            Limit::Time
        };
        let unread = self.unread_until().map(|until| Truncated { limit, until });
        // Older matches can be missing for two reasons: their lines are `unread`, or the limit on
        // lines has `dropped` them. The result is complete only after the later of the two times.
        let (lines, dropped) = self.newest.finish();
        let summary = Summary {
            truncated: Truncated::later(dropped, unread),
            scanned_bytes: self.scanned_bytes,
        };
        (lines, summary)
    }
}

fn selects(query: &Query, selector: &Selector, Source { record, .. }: &Source) -> bool {
    let is_owned = |workload: &caravel_log_search::Workload| {
        (record.owner.as_ref()).is_some_and(|owner| workload.owns(owner, &record.labels))
    };
    query.pod.as_ref().is_none_or(|name| *name == record.name)
        && query.workload.as_ref().is_none_or(is_owned)
        && selector.matches(&record.labels)
}

/// Creates a cursor for each of a pod's files. A file that is being moved to the archive may be in
/// both directories. It gets only one cursor, for the kept copy.
fn cursors_of(source: &Source, container: Option<&str>) -> impl Iterator<Item = Cursor> {
    let mut cursors = BTreeMap::new();
    for file in files::list_live(&source.live_directory) {
        let kept = source.kept_directory.join(file.name.archive_name());
        let cursor = Cursor::new(file.name.clone(), file.path, kept, &file.metadata);
        cursors.insert(file.name, cursor);
    }
    for entry in files::entries(&source.kept_directory) {
        if let Some(name) = entry.file_name().to_str().and_then(LogName::parse_kept)
            && let Ok(metadata) = entry.metadata()
        {
            let cursor = Cursor::new(name.clone(), entry.path(), entry.path(), &metadata);
            cursors.insert(name, cursor);
        }
    }
    let cursors = cursors.into_values();
    cursors.filter(move |cursor| container.is_none_or(|name| name == cursor.name.container))
}

fn to_line(
    source: &Source,
    name: &LogName,
    time: Timestamp,
    line: &caravel_runtime::logs::line::Line<'_>,
) -> Line {
    Line {
        time,
        node: String::new(),
        pod: source.record.name.clone(),
        pod_deleted: !source.is_live,
        container: name.container.clone(),
        restart: name.restart,
        stream: if line.stderr {
            Stream::Stderr
        } else {
            Stream::Stdout
        },
        text: String::from_utf8_lossy(line.content).into_owned(),
    }
}
