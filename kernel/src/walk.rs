//! Walks over stored records, for a slave and for recovery. Each walk ends before the first record that is damaged or unusual.
//!
//! The meaning: `trmq.log.commitlog.scan.parse_record`, `trmq.log.unit_gatherer`, `trmq.replica.transfer.SlaveEnd`.

use crate::bytes::need;
use crate::gathered::Gathered;
use crate::properties::{Names, Summary, topic_hash};
use crate::record::{Record, TRANSACTION_COMMIT, TRANSACTION_PREPARED};
use crate::waiting::{Pairs, TIMER_OUT_MS, TIMER_TOPIC};

/// The bit of sysFlag of a record that has many units.
const INNER_BATCH: i32 = 0x80;
const TRANSACTION_ROLLBACK: i32 = TRANSACTION_PREPARED | TRANSACTION_COMMIT;
/// A slave accepts no larger record.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// A walk ends after this many keys, so that one put of them is short.
const KEYS_BYTES_MAX: usize = 8192 * crate::gathered::KEY_SIZE;

/// Bytes of one segment of the log.
pub struct Window<'a> {
    pub data: &'a [u8],
    /// The log offset of the first byte.
    pub base: i64,
    /// No record may end after this log offset.
    pub room: i64,
    /// Bodies from this log offset on need no check.
    pub checked_from: i64,
}

impl<'a> Window<'a> {
    /// The record at this log offset, if it is whole and has no zeros in its text, as a lost sector leaves them.
    fn record(&self, phy: i64) -> Option<Record<'a>> {
        let record = Record::read(self.data.get(usize::try_from(phy.checked_sub(self.base)?).ok()?..)?)?;
        need(record.phy == phy && record.size <= RECORD_BYTES_MAX && phy.checked_add(record.size as i64)? <= self.room)?;
        need(!record.topic.is_empty() && record.topic.iter().all(u8::is_ascii_graphic) && memchr::memchr(0, record.properties).is_none())?;
        need(phy >= self.checked_from || record.body_matches()).map(|()| record)
    }

    /// The end of the sound records from `phy` on.
    pub fn sound_end(&self, mut phy: i64) -> i64 {
        while let Some(record) = self.record(phy) {
            phy += record.size as i64;
        }
        phy
    }

    /// Gathers at most `count_max` records that begin in `phy..stop`.
    pub fn gather(&self, phy: i64, stop: i64, count_max: usize, unusual: &Unusual) -> Walked<'a> {
        let mut walked = Walked { end: phy, store_ms: 0, gathered: Gathered::default() };
        while walked.end < stop && walked.gathered.checksums.len() < count_max && walked.gathered.keys.len() < KEYS_BYTES_MAX {
            if self.record(walked.end).and_then(|record| walked.add(&record, unusual)).is_none() {
                break;
            }
        }
        walked
    }
}

/// Records of these topics, or with these properties, follow other rules.
pub struct Unusual {
    pub topics: Names,
    pub properties: Names,
}

pub struct Walked<'a> {
    pub end: i64,
    /// Of the last record.
    pub store_ms: i64,
    pub gathered: Gathered<'a>,
}

impl<'a> Walked<'a> {
    fn add(&mut self, record: &Record<'a>, unusual: &Unusual) -> Option<()> {
        need(record.sys_flag & INNER_BATCH == 0 && !unusual.topics.contains(record.topic) && record.queue_offset < i64::MAX)?;
        let summary = Summary::of(record.properties, &unusual.properties)?;
        // A prepared transaction has no unit. A rollback has that bit too, and no keys either.
        if record.sys_flag & TRANSACTION_PREPARED == 0 {
            let tags_code = unit_tags(record, &summary)?;
            let units = self.gathered.run_of(record.topic, record.queue_id, || Some(record.queue_offset))?;
            need(self.gathered.next_offset(units)? == record.queue_offset)?;
            self.gathered.add_unit(units, record.phy, record.size, tags_code);
        }
        if record.sys_flag & TRANSACTION_ROLLBACK != TRANSACTION_ROLLBACK {
            self.gathered.add_keys(summary.key_hashes(topic_hash(record.topic)), record.phy, record.store_ms);
        }
        self.gathered.checksums.push(record.checksum());
        (self.end, self.store_ms) = (record.phy + record.size as i64, record.store_ms);
        Some(())
    }
}

/// The meaning: `trmq.log.base.dispatch.unit_tags`.
fn unit_tags(record: &Record, summary: &Summary) -> Option<i64> {
    if record.topic == TIMER_TOPIC {
        let pairs = Pairs::of(record.properties, &Names::NONE)?;
        if pairs.get(TIMER_OUT_MS).is_some() {
            return pairs.timer_code(record.store_ms);
        }
    }
    Some(summary.tags_code())
}
