//! The stored record. `trmq.common.record` has its layout.

use crate::bytes::{Reader, need};

const MAGIC_V1: u32 = 0xDAA3_20A7;
const CRC_MASK: u32 = 0x7FFF_FFFF;
const BORN_HOST_V6: i32 = 0x10;
const STORE_HOST_V6: i32 = 0x20;
/// The bits of sysFlag that only describe the message: compressed, how, and MULTI_TAGS.
pub const PLAIN_FLAGS: i32 = 0x703;
pub const COMPRESSED: i32 = 1;
/// The bits of sysFlag that an inner batch has.
pub const INNER_FLAGS: i32 = 0xC0;
pub const TRANSACTION_PREPARED: i32 = 4;
pub const TRANSACTION_COMMIT: i32 = 8;
const HOST_V4_SIZE: usize = 8;
const HOST_V6_SIZE: usize = 20;
/// Bytes of a record without hosts, body, topic and properties.
const FIXED_SIZE: usize = 75;
pub const TOPIC_BYTES_MAX: usize = 127;
pub const PROPERTIES_BYTES_MAX: usize = 32767;

/// A record of the first version, whose lengths add up.
pub struct Record<'a> {
    pub size: usize,
    pub queue_id: i32,
    pub flag: i32,
    pub queue_offset: i64,
    pub phy: i64,
    pub sys_flag: i32,
    pub born_ms: i64,
    pub born_host: &'a [u8],
    pub store_ms: i64,
    pub store_host: &'a [u8],
    pub reconsume_times: i32,
    pub body: &'a [u8],
    pub topic: &'a [u8],
    pub properties: &'a [u8],
    body_crc: u32,
    head: &'a [u8],
    tail: &'a [u8],
}

impl<'a> Record<'a> {
    /// The record at the start of `data`.
    pub fn read(data: &'a [u8]) -> Option<Self> {
        let size = Reader(data).i32()?.try_into().ok()?;
        let whole = data.get(..size)?;
        let mut fields = Reader(whole.get(4..)?);
        need(fields.array()? == MAGIC_V1.to_be_bytes())?;
        let (body_crc, queue_id, flag) = (u32::from_be_bytes(fields.array()?), fields.i32()?, fields.i32()?);
        let (queue_offset, phy, sys_flag) = (fields.i64()?, fields.i64()?, fields.i32()?);
        let host_size = |bit: i32| if sys_flag & bit == 0 { HOST_V4_SIZE } else { HOST_V6_SIZE };
        let (born_ms, born_host) = (fields.i64()?, fields.take(host_size(BORN_HOST_V6))?);
        let (store_ms, store_host) = (fields.i64()?, fields.take(host_size(STORE_HOST_V6))?);
        let (reconsume_times, _prepared_offset) = (fields.i32()?, fields.i64()?);
        let head = whole.get(..size - fields.0.len() + 4)?;
        let (body, tail) = (fields.field()?, fields.0);
        let topic_size = fields.u8()?.into();
        let (topic, properties) = (fields.take(topic_size)?, fields.short_field()?);
        need(fields.0.is_empty() && topic_size <= TOPIC_BYTES_MAX)?;
        Some(Record {
            size,
            queue_id,
            flag,
            queue_offset,
            phy,
            sys_flag,
            born_ms,
            born_host,
            store_ms,
            store_host,
            reconsume_times,
            topic,
            properties,
            body_crc,
            head,
            body,
            tail,
        })
    }

    pub fn body_matches(&self) -> bool {
        crc32fast::hash(self.body) & CRC_MASK == self.body_crc
    }

    pub fn checksum(&self) -> u32 {
        checksum(self.head, self.tail)
    }
}

/// The entry of the checksum file: the CRC of the record without its body.
fn checksum(head: &[u8], tail: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(head);
    hasher.update(tail);
    hasher.finalize()
}

/// The fields that all records of one request share.
#[derive(Default)]
pub struct Shared<'a> {
    pub topic: &'a [u8],
    pub queue_id: i32,
    pub sys_flag: i32,
    pub born_ms: i64,
    pub born_host: &'a [u8],
    pub store_ms: i64,
    pub store_host: &'a [u8],
    pub reconsume_times: i32,
    /// The log offset of a committed message's half message.
    pub prepared_offset: i64,
    /// The properties that follow the message's own.
    pub suffix: &'a [u8],
}

impl Shared<'_> {
    pub fn record_size(&self, body_size: usize, properties_size: usize) -> usize {
        FIXED_SIZE + self.born_host.len() + self.store_host.len() + self.topic.len() + self.suffix.len() + body_size + properties_size
    }

    /// Appends one record, and returns its checksum. The caller has checked the sizes.
    pub fn write(&self, out: &mut Vec<u8>, queue_offset: i64, phy: i64, flag: i32, body: &[u8], properties: &[u8]) -> u32 {
        let bit = |host: &[u8], bit: i32| if host.len() == HOST_V6_SIZE { bit } else { 0 };
        let sys_flag = self.sys_flag | bit(self.born_host, BORN_HOST_V6) | bit(self.store_host, STORE_HOST_V6);
        let start = out.len();
        out.extend((self.record_size(body.len(), properties.len()) as i32).to_be_bytes());
        out.extend(MAGIC_V1.to_be_bytes());
        out.extend((crc32fast::hash(body) & CRC_MASK).to_be_bytes());
        out.extend(self.queue_id.to_be_bytes());
        out.extend(flag.to_be_bytes());
        out.extend(queue_offset.to_be_bytes());
        out.extend(phy.to_be_bytes());
        out.extend(sys_flag.to_be_bytes());
        out.extend(self.born_ms.to_be_bytes());
        out.extend(self.born_host);
        out.extend(self.store_ms.to_be_bytes());
        out.extend(self.store_host);
        out.extend(self.reconsume_times.to_be_bytes());
        out.extend(self.prepared_offset.to_be_bytes());
        out.extend((body.len() as i32).to_be_bytes());
        let body_at = out.len();
        out.extend(body);
        out.push(self.topic.len() as u8);
        out.extend(self.topic);
        out.extend(((properties.len() + self.suffix.len()) as u16).to_be_bytes());
        out.extend(properties);
        out.extend(self.suffix);
        checksum(out.get(start..body_at).unwrap_or_default(), out.get(body_at + body.len()..).unwrap_or_default())
    }
}

/// One group of a checksum file, for the records from log offset `start` on. The meaning: `checksums.encode_group`.
pub fn checksum_group(start: u64, checks: &[u32]) -> Vec<u8> {
    let mut out = Vec::with_capacity(16 + size_of_val(checks));
    out.extend(start.to_be_bytes());
    out.extend((checks.len() as u32).to_be_bytes());
    let check_at = out.len();
    out.extend(checks.iter().flat_map(|check| check.to_be_bytes()));
    let check = crc32fast::hash(&out);
    out.splice(check_at..check_at, check.to_be_bytes());
    out
}
