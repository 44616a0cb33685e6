//! Buffers that live for one read, and whose memory the next read uses again.
//!
//! The allocator is slow above a kilobyte. And it hands out what the oldest of the recent writes has freed, which is in no cache.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

/// A thread keeps this many buffers, of at most this size.
const SPARE_MAX: usize = 4;
const SPARE_BYTES_MAX: usize = 64 << 10;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// `None` while the thread ends.
fn with_spare<T>(work: impl FnOnce(&mut Vec<Vec<u8>>) -> Option<T>) -> Option<T> {
    SPARE.try_with(|spare| work(&mut *spare.try_borrow_mut().ok()?)).ok()?
}

#[derive(Default)]
pub struct Scratch(Vec<u8>);

impl Scratch {
    /// Like `Vec::reserve_exact`. A buffer without memory takes a spare one.
    pub fn reserve(&mut self, size: usize) {
        if self.0.capacity() == 0 && (1..=SPARE_BYTES_MAX).contains(&size) {
            self.0 = with_spare(Vec::pop).unwrap_or_default();
        }
        self.0.reserve_exact(size);
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if (1..=SPARE_BYTES_MAX).contains(&self.0.capacity()) {
            self.0.clear();
            with_spare(|spare| (spare.len() < SPARE_MAX).then(|| spare.push(std::mem::take(&mut self.0))));
        }
    }
}

impl Deref for Scratch {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for Scratch {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}
