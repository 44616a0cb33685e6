//! An inner batch: one record of a batch topic that holds several messages. Its queue has the same unit for each of them.
//!
//! The meaning: `trmq.common.inner_batch`, `trmq.log.consumequeue.unpacking`.

use crate::bytes::need;
use crate::json::long;
use crate::properties::pairs;
use crate::record::Record;
use crate::waiting::add_pair;

/// The tags code of its units. No hash is this large.
pub const TAGS_CODE: i64 = 0x40 << 56;
const INNER_NUM: &[u8] = b"INNER_NUM";
pub const INNER_BASE: &[u8] = b"INNER_BASE";

/// The properties that end those of the record.
pub fn add_numbers(properties: &mut Vec<u8>, messages: usize, queue_offset: i64) {
    add_pair(properties, INNER_NUM, itoa::Buffer::new().format(messages).as_bytes());
    add_pair(properties, INNER_BASE, itoa::Buffer::new().format(queue_offset).as_bytes());
}

/// The number of messages in `record`, if the first one has this queue offset.
pub fn messages_from(record: &[u8], queue_offset: i64) -> Option<i64> {
    let record = Record::read(record).filter(|record| record.queue_offset == queue_offset)?;
    let (_, number) = pairs(record.properties).filter(|(name, _)| *name == INNER_NUM).last()?;
    let messages = long(number?)?;
    need(messages > 0).map(|()| messages)
}
