//! The properties of a message (`name 0x01 value 0x02`, repeated), and the hashes that the indexes take from them.
//!
//! The meaning: `trmq.message.decode_properties`, `trmq.log.base.dispatch.index_keys`, `trmq.log.index.key_index.key_hash`.

use crate::bytes::need;

pub const NAME_END: u8 = 1;
pub const VALUE_END: u8 = 2;
/// Python indexes a message with more keys, in steps.
const KEYS_MAX: usize = 64;

/// The pairs of a properties text. A piece without 0x01 has no value.
pub fn pairs(text: &[u8]) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
    let mut rest = text;
    std::iter::from_fn(move || {
        need(!rest.is_empty())?;
        let pair;
        (pair, rest) = split_at(rest, memchr::memchr(VALUE_END, rest)).unwrap_or((rest, &[]));
        let found = split_at(pair, pair.iter().position(|byte| *byte == NAME_END));
        Some(found.map_or((pair, None), |(name, value)| (name, Some(value))))
    })
}

/// The bytes before and after a separator.
fn split_at(text: &[u8], at: Option<usize>) -> Option<(&[u8], &[u8])> {
    Some((text.get(..at?)?, text.get(at? + 1..)?))
}

/// Names that the caller leaves to Python.
pub struct Names(pub Vec<Vec<u8>>);

impl Names {
    pub const NONE: Self = Names(Vec::new());

    pub fn contains(&self, name: &[u8]) -> bool {
        self.0.iter().any(|known| known.len() == name.len() && known.first() == name.first() && known == name)
    }
}

/// What a broker needs of the properties. A missing value is empty.
#[derive(Default)]
pub struct Summary<'a> {
    pub unique: &'a [u8],
    keys: &'a [u8],
    tags: &'a [u8],
    /// WAIT is not "false".
    pub waits: bool,
}

impl<'a> Summary<'a> {
    /// `None` for a `rare` name, and for text on which the readers of properties may disagree: broken pairs, a repeated key or tag,
    /// bytes that are not UTF-8, and zeros, which may be a lost sector.
    pub fn of(text: &'a [u8], rare: &Names) -> Option<Self> {
        need(memchr::memchr(0, text).is_none() && (text.is_ascii() || str::from_utf8(text).is_ok()))?;
        let (mut unique, mut keys, mut tags, mut waits) = (None, None, None, true);
        for (name, value) in pairs(text) {
            let value = value?;
            match name {
                b"UNIQ_KEY" => need(unique.replace(value).is_none())?,
                b"KEYS" => need(keys.replace(value).is_none())?,
                b"TAGS" => need(tags.replace(value).is_none())?,
                b"WAIT" => waits = value != b"false",
                _ => need(!name.is_empty() && !rare.contains(name))?,
            }
        }
        let keys = keys.unwrap_or_default();
        need(keys.iter().filter(|byte| **byte == b' ').count() < KEYS_MAX)?;
        Some(Summary { unique: unique.unwrap_or_default(), keys, tags: tags.unwrap_or_default(), waits })
    }

    /// The filter code of the queue unit.
    pub fn tags_code(&self) -> i64 {
        java_hash(0, self.tags).into()
    }

    /// The hashes for the key index, in the order of its entries. `topic_hash` comes from the function of that name.
    pub fn key_hashes(&self, topic_hash: i32) -> impl Iterator<Item = i32> {
        let keys = std::iter::once(self.unique).chain(self.keys.split(|byte| *byte == b' ')).map(move |key| (topic_hash, key));
        let all = keys.chain([(java_hash(topic_hash, b"T#"), self.tags)]);
        all.filter(|(_, key)| !key.is_empty()).map(|(start, key)| key_hash(start, key))
    }
}

/// The hash of a key in the index, given that of the text before it.
pub fn key_hash(start: i32, key: &[u8]) -> i32 {
    java_hash(start, key).checked_abs().unwrap_or(0)
}

/// The hash of `topic#`, with which each key of the index begins.
pub fn topic_hash(topic: &[u8]) -> i32 {
    java_hash(java_hash(0, topic), b"#")
}

/// `String.hashCode` of a prefix and the UTF-8 `text`, given that of the prefix.
fn java_hash(start: i32, text: &[u8]) -> i32 {
    let step = |code: i32, unit: u16| code.wrapping_mul(31).wrapping_add(unit.into());
    if text.is_ascii() {
        // The hash of four bytes does not wait for that of the earlier ones, so the processor works on several at once.
        let hash = |start: i32, bytes: &[u8]| bytes.iter().fold(start, |code, byte| step(code, (*byte).into()));
        let (fours, rest) = text.as_chunks::<4>();
        return hash(fours.iter().fold(start, |code, four| code.wrapping_mul(31_i32.pow(4)).wrapping_add(hash(0, four))), rest);
    }
    String::from_utf8_lossy(text).encode_utf16().fold(start, step)
}
