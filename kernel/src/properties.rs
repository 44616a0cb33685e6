//! The properties of a message: `name 0x01 value 0x02`, repeated.

/// Each name with its value, which may be empty.
pub fn pairs(text: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut start = 0;
    memchr::memchr_iter(2, text).chain([text.len()]).filter_map(move |end| {
        let pair = text.get(std::mem::replace(&mut start, end + 1)..end)?;
        let (name, rest) = pair.split_at_checked(pair.iter().position(|&byte| byte == 1)?)?;
        Some((name, rest.get(1..)?))
    })
}
