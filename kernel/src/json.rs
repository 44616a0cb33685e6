//! As much JSON as the header of a request has: objects, strings, whole numbers and booleans.

use std::borrow::Cow;

use crate::bytes::{Reader, need};

/// The text must be UTF-8.
pub struct Json<'a>(pub Reader<'a>);

impl<'a> Json<'a> {
    fn span(&mut self, holds: impl Fn(u8) -> bool) -> &'a [u8] {
        let rest = self.0.0;
        self.0.take(rest.iter().position(|byte| !holds(*byte)).unwrap_or(rest.len())).unwrap_or_default()
    }

    /// The next byte that is not white space.
    fn peek(&mut self) -> Option<u8> {
        self.span(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'));
        self.0.0.first().copied()
    }

    /// Takes the next byte that is not white space.
    #[inline(always)]
    fn token(&mut self) -> Option<u8> {
        if *self.0.0.first()? <= b' ' {
            self.peek()?;
        }
        self.0.u8()
    }

    pub fn is_at_end(&mut self) -> bool {
        self.peek().is_none()
    }

    /// Calls `member` with each name. It must read the value.
    pub fn object(&mut self, mut member: impl FnMut(&mut Self, &[u8]) -> Option<()>) -> Option<()> {
        need(self.token()? == b'{')?;
        loop {
            let name = self.string()?;
            need(self.token()? == b':')?;
            member(self, &name)?;
            match self.token()? {
                b',' => continue,
                last => return need(last == b'}'),
            }
        }
    }

    pub fn int(&mut self) -> Option<i32> {
        self.peek()?;
        int(self.span(|byte| byte == b'-' || byte.is_ascii_digit()))
    }

    /// A header has dozens of short strings, and a call would cost more than reading one.
    #[inline(always)]
    pub fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        need(self.token()? == b'"')?;
        let first = self.plain_text();
        match self.0.u8()? {
            b'"' => Some(first.into()),
            next => self.unescape(first, next).map(Cow::from),
        }
    }

    /// The string that begins with the plain text `first` and the byte `next`.
    #[inline(never)]
    fn unescape(&mut self, first: &[u8], mut next: u8) -> Option<Vec<u8>> {
        let mut text = Vec::with_capacity(first.len().max(512));
        text.extend(first);
        while next == b'\\' {
            match self.escaped()? {
                ascii @ ..='\x7f' => text.push(ascii as u8),
                other => text.extend(other.encode_utf8(&mut [0; 4]).as_bytes()),
            }
            text.extend(self.plain_text());
            next = self.0.u8()?;
        }
        need(next == b'"').map(|()| text)
    }

    pub fn skip_string(&mut self) -> Option<()> {
        need(self.token()? == b'"')?;
        loop {
            self.plain_text();
            match self.0.u8()? {
                b'\\' => self.escaped()?,
                last => return need(last == b'"'),
            };
        }
    }

    /// An object of strings, which may be empty.
    pub fn skip_texts(&mut self) -> Option<()> {
        if self.0.0.starts_with(b"{}") { self.0.take(2).map(drop) } else { self.object(|json, _| json.skip_string()) }
    }

    /// Up to a quote, a backslash or a control character. It looks at eight bytes at once.
    #[inline(always)]
    fn plain_text(&mut self) -> &'a [u8] {
        const ONES: u64 = u64::MAX / 255;
        let below = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word & (ONES << 7);
        let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let (words, rest) = self.0.0.as_chunks();
        let in_words = words.iter().enumerate().find_map(|(number, bytes)| {
            let word = u64::from_le_bytes(*bytes);
            let marks = below(word, b' ') | equal(word, b'"') | equal(word, b'\\'); // only the lowest is exact
            (marks != 0).then(|| 8 * number + marks.trailing_zeros() as usize / 8)
        });
        let in_rest = || 8 * words.len() + rest.iter().take_while(|byte| !matches!(byte, ..b' ' | b'"' | b'\\')).count();
        self.0.take(in_words.unwrap_or_else(in_rest)).unwrap_or_default()
    }

    fn escaped(&mut self) -> Option<char> {
        Some(match self.0.u8()? {
            byte @ (b'"' | b'\\' | b'/') => byte.into(),
            b'b' => '\x08',
            b'f' => '\x0c',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => match self.code_unit()? {
                high @ 0xD800..0xDC00 => {
                    need(self.0.array()? == *b"\\u")?;
                    char::decode_utf16([high, self.code_unit()?]).next()?.ok()?
                }
                unit => char::from_u32(unit.into())?,
            },
            _ => return None,
        })
    }

    fn code_unit(&mut self) -> Option<u16> {
        self.0.array::<4>()?.into_iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(digit).to_digit(16)? as u16))
    }
}

/// A number as Java prints it.
pub fn long(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    need(digits.len() <= 18 && (*digits.first()? != b'0' || text.len() == 1))?;
    let value = digits.iter().try_fold(0, |sum, digit| digit.is_ascii_digit().then(|| sum * 10 + i64::from(digit - b'0')))?;
    Some(if digits.len() < text.len() { -value } else { value })
}

pub fn int(text: &[u8]) -> Option<i32> {
    long(text)?.try_into().ok()
}
