//! Cuts a run of plain sends out of a read, and does all the work on them that does not depend on the broker's state.
//!
//! The meaning: `trmq.wire.frame`, `trmq.wire.batch`, `trmq.broker.handlers.produce.send`.

use std::ops::Range;

use crate::bytes::{Reader, need};
use crate::header::Header;
use crate::properties::{NAME_END, Names, Summary, VALUE_END, pairs, topic_hash};
use crate::record::{PROPERTIES_BYTES_MAX, TOPIC_BYTES_MAX};

/// The bits of sysFlag that only describe the message: compressed, how, and MULTI_TAGS.
const PLAIN_FLAGS: i32 = 0x703;
/// Properties of a batch that its messages get too.
const COMMON_MAX: usize = 16;
/// These limits keep the work for one run near a millisecond. Python stores a larger batch, in steps.
const SENDS_MAX: usize = 256;
const MESSAGES_MAX: usize = 1000;
const KEYS_MAX: usize = 8192;
const TEXT_BYTES_MAX: usize = 512 << 10;

pub struct Limits {
    pub frame_bytes_max: usize,
    pub header_bytes_max: usize,
    /// A send with one of these properties is not plain.
    pub rare: Names,
}

/// One request. `frame` lies in the read, `topic`, `unique` and `common` in `Sends::text`.
pub struct Send {
    pub frame: Range<usize>,
    pub binary: bool,
    pub opaque: i32,
    pub batch: bool,
    pub topic: Range<usize>,
    /// The UNIQ_KEY of the first message.
    pub unique: Range<usize>,
    /// The properties of a batch that each of its records gets.
    pub common: Range<usize>,
    pub queue_id: i32,
    pub sys_flag: i32,
    pub born_ms: i64,
    pub reconsume_times: i32,
    pub messages: Range<usize>,
}

/// One record to be. `body` lies in the read, `properties` in `Sends::text`, `keys` in `Sends::key_hashes`.
pub struct Message {
    pub flag: i32,
    pub body: Range<usize>,
    pub properties: Range<usize>,
    pub tags_code: i64,
    pub keys: Range<usize>,
}

/// Consecutive sends whose answers are treated alike.
#[derive(Default)]
pub struct Sends {
    pub oneway: bool,
    pub waits: bool,
    pub sends: Vec<Send>,
    pub messages: Vec<Message>,
    pub text: Vec<u8>,
    pub key_hashes: Vec<i32>,
}

impl Sends {
    /// The whole, plain sends from `at` on. `None` if the first frame is none.
    pub fn cut(data: &[u8], mut at: usize, limits: &Limits) -> Option<Self> {
        let mut run = Sends::default();
        while run.sends.len() < SENDS_MAX
            && let Some(send) = run.read_send(data, at, limits)
        {
            at = send.frame.end;
            run.sends.push(send);
        }
        need(!run.sends.is_empty()).map(|()| run)
    }

    pub fn text(&self, range: &Range<usize>) -> &[u8] {
        self.text.get(range.clone()).unwrap_or_default()
    }

    /// After `None`, some text and messages may be left over that no send names.
    fn read_send(&mut self, data: &[u8], at: usize, limits: &Limits) -> Option<Send> {
        let mut frame = Reader(Reader(data.get(at..)?).field()?);
        let (size, mark) = (frame.0.len(), u32::from_be_bytes(frame.array()?));
        let text = frame.take((mark & 0xFF_FFFF) as usize)?;
        need(size <= limits.frame_bytes_max && text.len() <= limits.header_bytes_max)?;
        let header = match mark >> 24 {
            0 => Header::from_json(text)?,
            1 => Header::from_binary(text)?,
            _ => return None,
        };
        need(header.sys_flag & !PLAIN_FLAGS == 0 && header.queue_id >= 0 && !frame.0.is_empty())?;
        need(header.topic.len() <= TOPIC_BYTES_MAX && header.properties.len() <= PROPERTIES_BYTES_MAX)?;
        let own = Summary::of(&header.properties, &limits.rare)?;
        if self.sends.is_empty() {
            (self.oneway, self.waits) = (header.oneway, own.waits);
        }
        need((self.oneway, self.waits) == (header.oneway, own.waits))?;

        let (end, first, topic_hash) = (at + 4 + size, self.messages.len(), topic_hash(&header.topic));
        let body = end - frame.0.len()..end;
        let unique = if header.batch {
            self.add_batch(data, body, topic_hash, &limits.rare)?
        } else {
            // The answer repeats the key.
            need(own.unique.iter().all(|byte| (b' '..=b'~').contains(byte) && !b"\"\\".contains(byte)))?;
            self.add_message(header.flag, body, &header.properties, &own, topic_hash)?;
            own.unique
        };
        let common = if header.batch { self.add_text(&common_properties(&header.properties)?) } else { 0..0 };
        let Header { binary, opaque, batch, queue_id, sys_flag, born_ms, reconsume_times, .. } = header;
        let (topic, unique, messages) = (self.add_text(&header.topic), self.add_text(unique), first..self.messages.len());
        Some(Send { frame: at..end, binary, opaque, batch, topic, unique, common, queue_id, sys_flag, born_ms, reconsume_times, messages })
    }

    /// Returns the UNIQ_KEY of the first message.
    fn add_batch<'a>(&mut self, data: &'a [u8], body: Range<usize>, topic_hash: i32, rare: &Names) -> Option<&'a [u8]> {
        let (mut at, mut unique) = (body.start, None);
        while at < body.end {
            let mut part = Reader(data.get(at..body.end)?);
            let (size, _magic_and_crc, flag) = (usize::try_from(part.i32()?).ok()?, part.take(8)?, part.i32()?);
            let (body_size, properties) = (part.field()?.len(), part.short_field()?);
            need(size == 22 + body_size + properties.len())?;
            let own = Summary::of(properties, rare)?;
            self.add_message(flag, at + 20..at + 20 + body_size, properties, &own, topic_hash)?;
            unique.get_or_insert(own.unique);
            at += size;
        }
        unique
    }

    fn add_message(&mut self, flag: i32, body: Range<usize>, own: &[u8], summary: &Summary, topic_hash: i32) -> Option<()> {
        need(self.messages.len() < MESSAGES_MAX && self.key_hashes.len() < KEYS_MAX && self.text.len() < TEXT_BYTES_MAX)?;
        let (text_at, keys_at) = (self.text.len(), self.key_hashes.len());
        self.text.extend(own);
        if own.last().is_some_and(|last| *last != VALUE_END) {
            self.text.push(VALUE_END);
        }
        self.key_hashes.extend(summary.key_hashes(topic_hash));
        let (properties, keys) = (text_at..self.text.len(), keys_at..self.key_hashes.len());
        self.messages.push(Message { flag, body, properties, tags_code: summary.tags_code(), keys });
        Some(())
    }

    fn add_text(&mut self, text: &[u8]) -> Range<usize> {
        self.text.extend(text);
        self.text.len() - text.len()..self.text.len()
    }
}

fn common_properties(text: &[u8]) -> Option<Vec<u8>> {
    let (mut names, mut common) = (Vec::new(), Vec::new());
    for (name, value) in pairs(text).filter(|(name, _)| !matches!(*name, b"UNIQ_KEY" | b"KEYS" | b"TAGS")) {
        need(names.len() < COMMON_MAX && !names.contains(&name) && !value?.is_empty())?;
        names.push(name);
        common.extend([name, &[NAME_END], value?, &[VALUE_END]].concat());
    }
    Some(common)
}
