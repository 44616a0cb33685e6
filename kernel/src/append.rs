//! Turns sends into records, index data and answers, at the offsets that the broker names.
//!
//! The meaning: `Store.append`, `trmq.log.batch`.

use std::borrow::Cow;

use crate::answer::{self, Form};
use crate::bytes::need;
use crate::gathered::Gathered;
use crate::properties::{key_hash, topic_hash};
use crate::record::{PROPERTIES_BYTES_MAX, Shared};
use crate::sends::{Send, Sends};

/// The most that a UNIQ_KEY of the broker adds to the properties.
const NEW_KEY_BYTES_MAX: usize = 66;
/// A call ends after this much. The records of a batch can be far larger than its frame.
const RECORDS_BYTES_MAX: usize = 1 << 20;

/// The broker's decisions.
pub trait Broker {
    /// The queue's next offset, or `None` if its sends are not plain. Asked once for each queue.
    fn next_offset(&mut self, topic: &[u8], queue_id: i32) -> Option<i64>;
    /// The last word on a send: its UNIQ_KEY, or `None` to keep it. Without `unique` the broker makes one. Its first record goes to `phy`.
    fn admit<'a>(&mut self, number: usize, topic: &[u8], unique: Option<&'a [u8]>, phy: i64) -> Option<Cow<'a, [u8]>>;
}

/// What the broker adds to each message and answer.
pub struct Stamp {
    pub store_host: Vec<u8>,
    /// Properties.
    pub suffix: Vec<u8>,
    pub body_bytes_max: usize,
    pub batch_bytes_max: usize,
    pub answer: Form,
}

/// The next record goes to `phy`, and none may end after `room`.
pub struct Place<'a> {
    pub phy: i64,
    pub room: i64,
    pub store_ms: i64,
    pub born_host: &'a [u8],
}

#[derive(Default)]
pub struct Appended<'a> {
    pub records: Vec<u8>,
    pub gathered: Gathered<'a>,
    pub answers: Vec<u8>,
    /// Where the records of each send end.
    pub ends: Vec<i64>,
}

/// Takes the sends from number `first` on, up to one that breaks a limit or that the broker keeps for Python. `data` is their read.
pub fn append<'a>(run: &'a Sends, data: &[u8], first: usize, stamp: &Stamp, place: &Place, broker: &mut impl Broker) -> Appended<'a> {
    let out = Appended { gathered: Gathered::for_runs(run.sends.len().saturating_sub(first)), ..Appended::default() };
    let mut appender = Appender { run, data, stamp, place, out, offsets: Vec::new() };
    (first..run.sends.len()).try_for_each(|number| appender.add(number, broker));
    appender.out
}

struct Appender<'a, 'b> {
    run: &'a Sends,
    data: &'b [u8],
    stamp: &'b Stamp,
    place: &'b Place<'b>,
    out: Appended<'a>,
    /// Of the records of one send.
    offsets: Vec<i64>,
}

impl Appender<'_, '_> {
    /// Adds all messages of a send, or none.
    fn add(&mut self, number: usize, broker: &mut impl Broker) -> Option<()> {
        let (run, stamp, out) = (self.run, self.stamp, &mut self.out);
        let send @ &Send { queue_id, sys_flag, born_ms, reconsume_times, .. } = run.sends.get(number)?;
        let (topic, unique, messages) = (run.text(&send.topic), run.text(&send.unique), run.messages.get(send.messages.clone())?);
        let (&Place { born_host, store_ms, .. }, Stamp { store_host, .. }) = (self.place, stamp);
        let suffix: &[u8] = if send.common.is_empty() { &stamp.suffix } else { &[run.text(&send.common), &stamp.suffix].concat() };
        let shared = Shared { topic, queue_id, sys_flag, born_ms, born_host, store_ms, store_host, reconsume_times, suffix };

        let needs_key = !send.batch && unique.is_empty();
        let spare = if needs_key { NEW_KEY_BYTES_MAX } else { 0 };
        let mut phy = out.ends.last().copied().unwrap_or(self.place.phy);
        let size = spare + messages.iter().map(|one| shared.record_size(one.body.len(), one.properties.len())).sum::<usize>();
        need(messages.iter().all(|one| one.properties.len() + spare + suffix.len() <= PROPERTIES_BYTES_MAX))?;
        need(messages.iter().all(|one| one.body.len() <= stamp.body_bytes_max) && (!send.batch || size <= stamp.batch_bytes_max))?;
        need(phy.checked_add(size as i64)? <= self.place.room && out.records.len() < RECORDS_BYTES_MAX)?;
        let units = out.gathered.run_of(topic, queue_id, || broker.next_offset(topic, queue_id))?;
        let first_offset = out.gathered.next_offset(units)?;
        let unique = broker.admit(number, topic, (!needs_key).then_some(unique), phy)?;

        if out.records.is_empty() {
            out.records.reserve(size.max(run.sends.last()?.frame.end - send.frame.start) / 8 * 9);
        }
        self.offsets.clear();
        for one in messages {
            let mut properties = Cow::from(run.text(&one.properties));
            if needs_key {
                properties.to_mut().extend([b"UNIQ_KEY\x01", &*unique, b"\x02"].concat());
                out.gathered.add_keys([key_hash(topic_hash(topic), &unique)].into_iter(), phy, store_ms);
            }
            let (body, start) = (self.data.get(one.body.clone()).unwrap_or_default(), out.records.len());
            let queue_offset = first_offset.saturating_add(self.offsets.len() as i64);
            out.gathered.checksums.push(shared.write(&mut out.records, queue_offset, phy, one.flag, body, &properties));
            let size = out.records.len() - start;
            out.gathered.add_unit(units, phy, size, one.tags_code);
            out.gathered.add_keys(run.key_hashes.get(one.keys.clone()).unwrap_or_default().iter().copied(), phy, store_ms);
            self.offsets.push(phy);
            phy += size as i64;
        }
        out.ends.push(phy);
        if !run.oneway {
            answer::write(&mut out.answers, &stamp.answer, send, if send.batch { &[] } else { &unique }, &self.offsets, first_offset);
        }
        Some(())
    }
}
