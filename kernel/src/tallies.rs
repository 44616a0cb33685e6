//! Sums up the answers to pulls, so that Python updates its statistics once for many of them.
//!
//! The meaning: `BrokerStats.pulled`, `PulledOffsets.note`.

/// The answers to the pulls of one shape.
pub struct Tally<T> {
    pub owner: T,
    /// Of the last answer.
    pub next_offset: i64,
    pub answers: i64,
    pub messages: i64,
    pub bytes: usize,
    last_answer: u64,
}

pub struct Tallies<T> {
    open: Vec<Tally<T>>,
    answers: u64,
}

impl<T> Default for Tallies<T> {
    fn default() -> Self {
        Tallies { open: Vec::new(), answers: 0 }
    }
}

impl<T> Tallies<T> {
    pub fn all(&self) -> &[Tally<T>] {
        &self.open
    }

    /// Returns the place of a new tally. It is valid until `take`.
    pub fn begin(&mut self, owner: T) -> usize {
        self.open.push(Tally { owner, next_offset: 0, answers: 0, messages: 0, bytes: 0, last_answer: 0 });
        self.open.len() - 1
    }

    pub fn add(&mut self, place: usize, next_offset: i64, messages: i64, bytes: usize) {
        let Some(tally) = self.open.get_mut(place) else { return };
        self.answers += 1;
        (tally.next_offset, tally.last_answer) = (next_offset, self.answers);
        tally.answers += 1;
        tally.messages += messages;
        tally.bytes += bytes;
    }

    /// In the order of their last answers. Two consumers of a group may pull one queue with different shapes, and the later offset counts.
    pub fn take(&mut self) -> impl Iterator<Item = Tally<T>> {
        self.open.sort_unstable_by_key(|tally| tally.last_answer);
        self.open.drain(..)
    }
}
