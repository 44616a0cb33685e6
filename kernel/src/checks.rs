//! Checks records that were read from the disk.
//!
//! The meaning: `trmq.log.commitlog.walk`, `trmq.log.commitlog.checksum_lookup`.

use crate::bytes::need;
use crate::record::Record;

/// The records of a usual pull.
const USUAL_COUNT: usize = 32;

/// The log offset and the checksum of each consistent record, and the bytes of these records.
pub struct Checked {
    pub starts: Vec<i64>,
    pub checksums: Vec<u32>,
    pub size: usize,
}

impl Checked {
    /// `data` has runs of adjacent records, one after the other. `runs` has the log offset and the size of each run.
    /// It ends before the first record that is incomplete, inconsistent or unusual.
    pub fn of(data: &[u8], runs: impl IntoIterator<Item = (i64, usize)>, with_bodies: bool) -> Self {
        let mut checked = Checked { starts: Vec::with_capacity(USUAL_COUNT), checksums: Vec::with_capacity(USUAL_COUNT), size: 0 };
        for (start, size) in runs {
            let run = data.get(checked.size..).and_then(|rest| rest.get(..size));
            if run.and_then(|run| checked.add_run(run, start, with_bodies)).is_none() {
                break;
            }
        }
        checked
    }

    fn add_run(&mut self, mut run: &[u8], mut phy: i64, with_bodies: bool) -> Option<()> {
        while !run.is_empty() {
            let record = Record::read(run)?;
            need(record.phy == phy && record.topic.is_ascii() && (!with_bodies || record.body_matches()))?;
            self.starts.push(phy);
            self.checksums.push(record.checksum());
            self.size += record.size;
            phy = phy.checked_add(record.size as i64)?;
            run = run.get(record.size..)?;
        }
        Some(())
    }
}

/// How many of the first `checksums` are among the big-endian `words`, in the same order.
pub fn count_among(words: &[u8], checksums: &[u32]) -> usize {
    let mut rest = words.as_chunks::<4>().0.iter();
    checksums.iter().map(|checksum| checksum.to_be_bytes()).take_while(|wanted| rest.any(|word| word == wanted)).count()
}
