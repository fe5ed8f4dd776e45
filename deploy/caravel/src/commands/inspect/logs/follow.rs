//! `caravel logs --follow`: repeats the log search, each time over the period since the previous
//! search.
//!
//! Compared with one log stream for each container, repeated searches need no further permission,
//! are filtered on the nodes, and also find short-lived pods.
//!
//! A *source* is a node or a namespace. Its lines are missing from a search during an *outage*, as
//! when the node is unreachable. When the outage ends, an extra search of only that source fetches
//! the missed lines:
//!
//! ```text
//! search 1   node-2 does not respond   warn, and record when its outage began
//! search 2   node-2 does not respond   print the lines of the other nodes
//! search 3   node-2 responds           search node-2 again, from the start of its outage
//! ```

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use caravel_client::{Kubeconfig, connect};
use caravel_log_search::Limit;

use super::positions::Positions;
use super::search::{Entry, Matches, Search, SearchError, Source, Window};
use super::{render, truncation, warn};
use crate::commands::access::kubeconfig::load;

const INTERVAL: Duration = Duration::from_secs(1);
/// The command fails when no search has succeeded for this long.
const RETRY_FOR: Duration = Duration::from_secs(120);

/// Prints `matches`, whose search ran at `searched_at`, and then new lines until standard output
/// is closed. Each round of the loop prints the last search, runs the next one, and catches up on
/// the sources that have recovered.
pub async fn run(
    mut search: Search<'_>,
    kubeconfig: &Kubeconfig,
    mut matches: Matches,
    mut searched_at: Instant,
) -> Result<()> {
    let args = search.args;
    let mut kubeconfig = kubeconfig.clone();
    // Remembers how far each container's log was printed, so that no line is printed twice.
    let mut positions = Positions::default();
    // The start of each current outage, by source.
    let mut outages = BTreeMap::new();
    // The start of the period that `matches` covers.
    let mut period_start = searched_at;
    // If the first search reached a limit such as `--tail`, it dropped the lines up to this time.
    // Catching up after an outage must not print them either.
    let tail_cutoff = matches.truncated.map(|truncated| truncated.until);
    // The lines to print next. A round starts with the lines that the last round caught up on.
    let mut lines: Vec<Entry> = Vec::new();
    // The user asked for `Limit::Lines` with `--tail`, so only the other limits get a warning.
    if let Some(truncated) = matches.truncated
        && truncated.limit != Limit::Lines
    {
        warn(&truncation(truncated));
    }
    loop {
        // Record each new outage, and warn of it once.
        for (source, warning) in matches.missing_sources() {
            outages.entry(source).or_insert_with(|| {
                warn(&warning);
                period_start
            });
        }
        lines.extend(positions.advance(matches, Instant::now()));
        lines.sort_by_key(|entry| entry.line.time);
        // Each search overlaps the previous one, so it can find lines from before `--since`.
        lines.retain(|entry| Some(entry.line.time) >= args.since);
        match std::io::stdout().write_all(render(&lines, args)?.as_bytes()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            written => written.context("write to standard output")?,
        }
        lines.clear();
        tokio::time::sleep(INTERVAL).await;
        // The next search covers the time since the previous one began.
        period_start = searched_at;
        searched_at = Instant::now();
        matches = search_with_retries(&mut search, &mut kubeconfig, period_start).await?;
        let missing_sources = matches.missing_sources();
        let mut recovered = outages.clone();
        recovered.retain(|source, _| !missing_sources.contains_key(source));
        // Fetch the lines that each recovered source wrote during its outage.
        for (source, outage_start) in recovered {
            match search_missed(&mut search, &mut kubeconfig, &source, outage_start).await? {
                Some(missed) => {
                    outages.remove(&source);
                    lines.extend(positions.catch_up(missed, tail_cutoff, Instant::now()));
                }
                // The source is missing again, so its outage continues. Drop its newest lines for
                // now. If they were printed, `positions` would treat the older, missed lines as
                // printed too. The next successful `search_missed` fetches both.
                None => matches.lines.retain(|entry| !source.has(entry)),
            }
        }
        // Warn if the search was truncated before it reached back to the lines already printed.
        if let Some(truncated) = matches.truncated
            && positions.has_gap(&matches)
        {
            warn(&format!(
                "lines arrive too fast; some up to {} were skipped",
                truncated.until
            ));
        }
    }
}

/// Returns the lines of one source since `outage_start`, or `None` if the source is missing again.
async fn search_missed(
    search: &mut Search<'_>,
    kubeconfig: &mut Kubeconfig,
    source: &Source,
    outage_start: Instant,
) -> Result<Option<Vec<Entry>>> {
    search.only_source = Some(source.clone());
    let missed = search_with_retries(search, kubeconfig, outage_start).await?;
    search.only_source = None;
    if missed.missing_sources().contains_key(source) {
        return Ok(None);
    }
    if let Some(truncated) = missed.truncated {
        let (Source::Namespace(name) | Source::Node(name)) = source;
        warn(&format!(
            "{name} has too many lines to catch up on; some up to {} were skipped",
            truncated.until
        ));
    }
    Ok(Some(missed.lines))
}

/// Searches, and retries transient errors on a random server. Reloads the kubeconfig once if the
/// credentials have expired.
async fn search_with_retries(
    search: &mut Search<'_>,
    kubeconfig: &mut Kubeconfig,
    since: Instant,
) -> Result<Matches> {
    let deadline = Instant::now() + RETRY_FOR;
    let mut has_reloaded = false;
    let mut has_warned = false;
    loop {
        match search.run(Window::Since(since)).await {
            Ok(matches) => return Ok(matches),
            Err(SearchError::Refused { code: 401, .. }) if !has_reloaded => {
                *kubeconfig = load::reload(&search.args.admin, kubeconfig)?;
                has_reloaded = true;
            }
            Err(error) if is_transient(&error) && Instant::now() < deadline => {
                if !has_warned {
                    has_warned = true;
                    warn(&format!(
                        "{}; retrying",
                        anyhow::Error::from(error).root_cause()
                    ));
                }
                tokio::time::sleep(INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
        // Shuffle the servers, and reconnect.
        let mut config = kubeconfig.config();
        config
            .servers
            .sort_by_cached_key(|_| caravel_host::random::value::<u32>());
        if let Ok(client) = connect(&config).await {
            search.client = client;
        }
    }
}

fn is_transient(error: &SearchError) -> bool {
    matches!(
        error,
        SearchError::Timeout
            | SearchError::Transport(_)
            | SearchError::Refused {
                code: 429 | 500..,
                ..
            }
    )
}
