//! What the indexes get for consecutive records of the log. A master, a slave and recovery gather it alike.

use std::collections::HashMap;

use crate::select::UNIT_SIZE;

/// Bytes of a packed key: hash 4 | log offset 8 | store time 8.
pub const KEY_SIZE: usize = 20;
/// This many runs are searched one by one, which costs less than hashing a topic.
const SEARCHED_MAX: usize = 16;

/// Consecutive units of one queue. Their records lie in `phy..end` of the log.
pub struct UnitRun<'a> {
    pub topic: &'a [u8],
    pub queue_id: i32,
    pub first: i64,
    pub next: i64,
    pub phy: i64,
    pub end: i64,
    pub units: Vec<u8>,
    /// Of their records.
    pub bytes: usize,
}

#[derive(Default)]
pub struct Gathered<'a> {
    pub runs: Vec<UnitRun<'a>>,
    pub checksums: Vec<u32>,
    pub keys: Vec<u8>,
    /// Of the runs behind the first `SEARCHED_MAX`.
    numbers: HashMap<(&'a [u8], i32), usize>,
}

impl<'a> Gathered<'a> {
    /// With room for this many runs, because a table that grows hashes its keys again.
    pub fn for_runs(count: usize) -> Self {
        Self { runs: Vec::with_capacity(count), numbers: HashMap::with_capacity(count.saturating_sub(SEARCHED_MAX)), ..Self::default() }
    }

    /// The number of the queue's run. A new one begins at the queue offset that `first` gives. It may stay empty.
    pub fn run_of(&mut self, topic: &'a [u8], queue_id: i32, first: impl FnOnce() -> Option<i64>) -> Option<usize> {
        let among_first = self.runs.iter().take(SEARCHED_MAX).position(|run| run.queue_id == queue_id && run.topic == topic);
        if let Some(known) = among_first.or_else(|| self.numbers.get(&(topic, queue_id)).copied()) {
            return Some(known);
        }
        let (first, number) = (first()?, self.runs.len());
        self.runs.push(UnitRun { topic, queue_id, first, next: first, phy: 0, end: 0, units: Vec::new(), bytes: 0 });
        if number >= SEARCHED_MAX {
            self.numbers.insert((topic, queue_id), number);
        }
        Some(number)
    }

    pub fn next_offset(&self, run: usize) -> Option<i64> {
        Some(self.runs.get(run)?.next)
    }

    pub fn add_unit(&mut self, run: usize, phy: i64, size: usize, tags_code: i64) {
        let Some(run) = self.runs.get_mut(run) else { return };
        if run.units.is_empty() {
            run.phy = phy;
        }
        run.bytes += size;
        run.units.reserve(UNIT_SIZE);
        run.units.extend(phy.to_be_bytes());
        run.units.extend((size as i32).to_be_bytes());
        run.units.extend(tags_code.to_be_bytes());
        (run.next, run.end) = (run.next.saturating_add(1), phy.saturating_add(size as i64));
    }

    /// Repeats the last unit of a run, for the further messages of an inner batch.
    pub fn repeat_unit(&mut self, run: usize, times: usize) {
        let Some(run) = self.runs.get_mut(run) else { return };
        let last = run.units.len().saturating_sub(UNIT_SIZE)..run.units.len();
        (0..times).for_each(|_| run.units.extend_from_within(last.clone()));
        run.next = run.next.saturating_add(times as i64);
    }

    pub fn add_keys(&mut self, hashes: impl Iterator<Item = i32>, phy: i64, store_ms: i64) {
        for hash in hashes {
            self.keys.extend(hash.to_be_bytes());
            self.keys.extend(phy.to_be_bytes());
            self.keys.extend(store_ms.to_be_bytes());
        }
    }
}
