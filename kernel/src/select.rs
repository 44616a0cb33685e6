//! Chooses the records of a pull. `log/reader.py` is the meaning. It reads the log between `walk` and `sift`.

use crate::bytes::{Reader, need};
use crate::record::Record;
use crate::sql::Program;

pub const UNIT_SIZE: usize = 20;

/// An entry of a queue.
pub struct Unit {
    pub start: i64,
    pub size: i64,
    pub tags_code: i64,
}

impl Unit {
    /// `None` for a lost or damaged unit.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let (start, size, tags_code) = (reader.i64()?, i64::from(reader.i32()?), reader.i64()?);
        need(start >= 0 && size > 0 && start.checked_add(size).is_some())?;
        Some(Self { start, size, tags_code })
    }
}

/// What a pull still takes.
#[derive(Clone, Copy)]
pub struct Room {
    pub messages: i64,
    pub bytes: i64,
    /// The first message of a pull is taken, whatever the limits are.
    pub is_empty: bool,
}

impl Room {
    fn fits(&self, size: i64) -> bool {
        self.is_empty || (self.messages > 0 && size <= self.bytes)
    }

    fn take(&mut self, size: i64) {
        *self = Self { messages: self.messages.saturating_sub(1), bytes: self.bytes.saturating_sub(size), is_empty: false };
    }
}

/// The records that a walk has chosen. Neighbours in the log form one run.
#[derive(Default)]
pub struct Walk {
    pub starts: Vec<i64>,
    pub sizes: Vec<i64>,
    pub count: usize,
    /// The number of units that it has passed, chosen or not.
    pub passed: usize,
    /// Each record counts its whole KiB, and one more.
    pub kib: i64,
}

/// Chooses units by their tags code until the room is full, and returns how many it has passed. `None` if one is lost, expired or out of
/// order. `take` gets the log offset and the size of each chosen record, and says whether to go on.
pub fn choose(
    units: &[u8],
    min_phy: i64,
    mut room: Room,
    mut is_wanted: impl FnMut(i64) -> Option<bool>,
    mut take: impl FnMut(i64, i64) -> Option<bool>,
) -> Option<usize> {
    let (mut passed, mut end, mut goes_on) = (0, min_phy, true);
    for unit in units.chunks(UNIT_SIZE) {
        let Unit { start, size, tags_code } = Unit::read(unit)?;
        if !goes_on || !room.fits(size) {
            break;
        }
        passed += 1;
        if is_wanted(tags_code)? {
            need(start >= end)?;
            room.take(size);
            (end, goes_on) = (start + size, take(start, size)?);
        }
    }
    Some(passed)
}

/// Like `choose`, and it also ends when `kib_max` is reached.
pub fn walk(units: &[u8], min_phy: i64, room: Room, kib_max: i64, is_wanted: impl FnMut(i64) -> Option<bool>) -> Option<Walk> {
    let (mut walk, mut end) = (Walk::default(), min_phy);
    let passed = choose(if kib_max > 0 { units } else { &[] }, min_phy, room, is_wanted, |start, size| {
        match walk.sizes.last_mut() {
            Some(run) if start == end => *run += size,
            _ => {
                walk.starts.push(start);
                walk.sizes.push(size);
            }
        }
        (end, walk.count, walk.kib) = (start + size, walk.count + 1, walk.kib + 1 + (size >> 10));
        Some(walk.kib < kib_max)
    })?;
    Some(Walk { passed, ..walk })
}

/// The records that a filter has selected.
pub struct Sifted<'a> {
    pub found: Vec<&'a [u8]>,
    /// The number of units after which the room was full, if it was.
    pub full_at: Option<usize>,
}

/// Selects among `records`, which are those of `units` one after the other. `None` if `accepts` cannot judge one.
pub fn sift<'a>(program: &Program, units: &[u8], records: &'a [u8], mut room: Room) -> Option<Sifted<'a>> {
    let (mut found, mut rest) = (Vec::new(), Reader(records));
    for (number, unit) in units.chunks(UNIT_SIZE).enumerate() {
        let size = Unit::read(unit)?.size;
        let record = rest.take(size.try_into().ok()?)?;
        if !accepts(program, record)? {
            continue;
        }
        if !room.is_empty && size > room.bytes {
            return Some(Sifted { found, full_at: Some(number) });
        }
        room.take(size);
        found.push(record);
        if room.messages <= 0 {
            return Some(Sifted { found, full_at: Some(number + 1) });
        }
    }
    Some(Sifted { found, full_at: None })
}

/// Whether the expression is true for a whole record. `None` if the record is damaged, or has a value that only Python reads.
pub fn accepts(program: &Program, record: &[u8]) -> Option<bool> {
    program.accepts(Record::read(record).filter(|found| found.size == record.len())?.properties)
}
