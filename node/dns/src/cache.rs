//! Caches the answers of upstream nameservers for their TTL, at most 30 s, as CoreDNS's `cache 30`
//! does. This module does no I/O.
//!
//! An entry serves all clients, but its size is charged to the client whose query fetched it. When
//! the cache is full, the client with the most bytes loses its oldest entries, so one pod's flood
//! of names evicts only that pod's entries.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, Record};

use crate::message::{Question, Reply};

const MAX_TTL: u32 = 30;
/// The TTL of a SERVFAIL, so that retrying clients do not multiply the load on a failing
/// nameserver.
const FAILURE_TTL: u32 = 5;
const MAX_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Entry {
    reply: Reply,
    received: Instant,
    /// The lifetime in seconds, or 0 if the reply must not be cached.
    ttl: u32,
    bytes: usize,
}

/// Each entry gets an increasing *insertion number*. Lookups need only `entries`. The other
/// collections are indexes for eviction: `by_age` finds the oldest entry, `by_size` the client with
/// the most bytes, and `by_client` that client's oldest entry.
#[derive(Default)]
pub(crate) struct Cache {
    /// Each entry with its insertion number.
    entries: HashMap<Question, (u64, Arc<Entry>)>,
    /// The entries by their insertion number, each with its client.
    by_age: BTreeMap<u64, (IpAddr, Question)>,
    /// The client and the insertion number of each entry.
    by_client: BTreeSet<(IpAddr, u64)>,
    /// The bytes charged to each client. `by_size` has the same pairs, ordered by size.
    bytes_by_client: HashMap<IpAddr, usize>,
    by_size: BTreeSet<(usize, IpAddr)>,
    bytes: usize,
    /// The insertion number of the newest entry.
    inserted: u64,
}

impl Entry {
    /// Computes the reply's TTL and memory use. `size` is the message's length on the wire.
    pub fn new(mut reply: Reply, size: usize, now: Instant) -> Self {
        // An SOA record's `minimum` says how long the absence of a record may be cached.
        let negative_ttl = reply
            .authorities
            .iter()
            .find_map(|record| match &record.data {
                RData::SOA(soa) => Some(soa.minimum),
                _ => None,
            });
        let limit = match reply.code {
            _ if reply.truncated => 0,
            ResponseCode::NoError if !reply.answers.is_empty() => negative_ttl.unwrap_or(MAX_TTL),
            // A negative answer without an SOA record must not be cached (RFC 2308).
            ResponseCode::NoError | ResponseCode::NXDomain => negative_ttl.unwrap_or(0),
            ResponseCode::ServFail => FAILURE_TTL,
            _ => 0,
        };
        // The entry expires with its shortest-lived record, if that is sooner.
        let ttls = reply.records().map(|record| record.ttl);
        let ttl = ttls.fold(limit.min(MAX_TTL), u32::min);
        // Estimate the decoded size. Each record counts twice, because its compressed names grow
        // when they are decoded.
        let records = 2 * reply.records().count() * size_of::<Record>();
        Self {
            reply,
            received: now,
            ttl,
            bytes: size_of::<Self>() + 2 * size_of::<Question>() + size + records,
        }
    }

    fn remaining(&self, now: Instant) -> u32 {
        let age = now.saturating_duration_since(self.received).as_secs();
        self.ttl.saturating_sub(age.try_into().unwrap_or(u32::MAX))
    }

    /// Returns the reply, with each record's TTL set to the entry's remaining lifetime.
    pub fn reply(&self, now: Instant) -> Reply {
        let mut reply = self.reply.clone();
        let remaining = self.remaining(now);
        reply.records().for_each(|record| record.ttl = remaining);
        reply
    }

    /// Returns the entry's `type` label in CoreDNS's cache metrics.
    pub fn kind(&self) -> &'static str {
        if self.reply.code == ResponseCode::NoError && !self.reply.answers.is_empty() {
            "success"
        } else {
            "denial"
        }
    }
}

impl Cache {
    pub fn get(&self, question: &Question, now: Instant) -> Option<Arc<Entry>> {
        let (_, entry) = self.entries.get(question)?;
        (entry.remaining(now) > 0).then(|| entry.clone())
    }

    pub fn insert(&mut self, client: IpAddr, question: Question, entry: Arc<Entry>) {
        // A very large reply is not cached, because it would evict many others.
        if entry.ttl == 0 || entry.bytes > MAX_BYTES / 16 {
            return;
        }
        if let Some((replaced, _)) = self.entries.get(&question) {
            self.remove(*replaced);
        }
        let now = entry.received;
        self.inserted += 1;
        self.charge(client, entry.bytes.cast_signed());
        self.by_client.insert((client, self.inserted));
        self.by_age
            .insert(self.inserted, (client, question.clone()));
        self.entries.insert(question, (self.inserted, entry));
        while let Some(number) = self.next_to_evict(now) {
            self.remove(number);
        }
    }

    /// Picks the oldest entry if it has expired. Otherwise, if the cache is over its limit, picks
    /// the oldest entry of the client with the most bytes.
    fn next_to_evict(&self, now: Instant) -> Option<u64> {
        let (oldest, (_, question)) = self.by_age.first_key_value()?;
        if self.get(question, now).is_none() {
            return Some(*oldest);
        }
        let (_, largest_client) = self.by_size.last().filter(|_| self.bytes > MAX_BYTES)?;
        self.by_client
            .range((*largest_client, 0)..)
            .next()
            .map(|(_, number)| *number)
    }

    fn remove(&mut self, number: u64) {
        if let Some((client, question)) = self.by_age.remove(&number)
            && let Some((_, entry)) = self.entries.remove(&question)
        {
            self.by_client.remove(&(client, number));
            self.charge(client, -entry.bytes.cast_signed());
        }
    }

    /// Adds `bytes`, which may be negative, to the total and to the client's share.
    fn charge(&mut self, client: IpAddr, bytes: isize) {
        self.bytes = self.bytes.saturating_add_signed(bytes);
        let before = self.bytes_by_client.remove(&client).unwrap_or(0);
        self.by_size.remove(&(before, client));
        let after = before.saturating_add_signed(bytes);
        if after > 0 {
            self.bytes_by_client.insert(client, after);
            self.by_size.insert((after, client));
        }
    }

    /// Counts the unexpired entries of one [`Entry::kind`].
    pub fn count(&self, kind: &str, now: Instant) -> usize {
        let all = self.entries.values().map(|(_, entry)| entry);
        all.filter(|entry| entry.kind() == kind && entry.remaining(now) > 0)
            .count()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    fn reply(code: ResponseCode, answer: Option<u32>, negative_ttl: Option<u32>) -> Reply {
        let soa = |minimum| RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum));
        let record = |ttl, data| Record::from_rdata(Name::root(), ttl, data);
        let mut reply = Reply::empty(code);
        reply
            .answers
            .extend(answer.map(|ttl| record(ttl, RData::A(A::new(192, 0, 2, 1)))));
        reply
            .authorities
            .extend(negative_ttl.map(|minimum| record(3600, soa(minimum))));
        reply
    }

    fn question(number: usize) -> Question {
        Question::new(
            Name::from_ascii(format!("n{number}.")).unwrap(),
            RecordType::A,
        )
    }

    #[test]
    fn an_entry_lives_for_its_ttl() {
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        let start = Instant::now();
        let after = |seconds: u32| start + Duration::from_secs(seconds.into());
        // Columns: the response code, the TTL of the answer record, the minimum TTL in the SOA
        // record, and the expected lifetime of the entry.
        for (code, answer, negative_ttl, ttl) in [
            (NoError, Some(300), None, 30),
            (NoError, Some(7), None, 7),
            (NoError, Some(0), None, 0),
            (NoError, None, Some(9), 9),
            (NXDomain, None, Some(900), 30),
            (NXDomain, None, None, 0),
            (ServFail, None, None, 5),
            (Refused, None, None, 0),
        ] {
            let mut cache = Cache::default();
            let entry = Entry::new(reply(code, answer, negative_ttl), 50, start);
            cache.insert([10, 42, 0, 2].into(), question(0), Arc::new(entry));
            assert!(cache.get(&question(0), after(ttl)).is_none(), "{code}");
            if let Some(last_second) = ttl.checked_sub(1).map(after) {
                let mut reply = cache
                    .get(&question(0), last_second)
                    .unwrap()
                    .reply(last_second);
                assert!(reply.records().all(|record| record.ttl == 1), "{code}");
            }
        }
    }

    #[test]
    fn a_flood_is_bounded_and_evicts_only_the_flooding_clients_entries() {
        let now = Instant::now();
        let entry = Arc::new(Entry::new(
            reply(ResponseCode::NoError, Some(30), None),
            4000,
            now,
        ));
        let mut cache = Cache::default();
        // One client inserts 100 entries, and then another inserts more than the cache can hold.
        for number in 0..5000 {
            let client = [10, 42, 0, if number < 100 { 2 } else { 3 }];
            cache.insert(client.into(), question(number), entry.clone());
        }
        assert!((0..100).all(|number| cache.get(&question(number), now).is_some()));
        assert!(cache.count("success", now) * entry.bytes <= MAX_BYTES);
        // By 30 s later all entries have expired, so the next insertion removes them.
        let later = Entry::new(
            reply(ResponseCode::NoError, Some(30), None),
            50,
            now + Duration::from_secs(30),
        );
        cache.insert([10, 42, 0, 4].into(), question(0), Arc::new(later));
        assert_eq!(
            (cache.entries.len(), cache.bytes_by_client.len()),
            (1, 1),
            "expired entries are removed"
        );
    }
}
