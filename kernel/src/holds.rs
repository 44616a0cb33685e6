//! The held pulls of consumers that keep up: by queue, by connection and by deadline. Each can be given back to Python at any time.
//!
//! The meaning: `trmq.broker.clients.holds`.

use std::collections::{BTreeMap, VecDeque};

/// The hash of the topic, and the queue id. Two topics with the same hash only cause a look that finds nothing.
pub type QueueKey = (isize, i32);

/// Names one hold. The numbers grow, so each table has equal keys in the order of their arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HoldId {
    queue: QueueKey,
    number: u64,
}

pub struct Hold<T> {
    /// Tells the connections apart.
    pub connection: usize,
    /// In seconds, and not negative.
    pub deadline: f64,
    pub pull: T,
}

pub struct Holds<T> {
    by_queue: BTreeMap<HoldId, Hold<T>>,
    by_connection: BTreeMap<(usize, u64), QueueKey>,
    /// The bits of a number that is not negative have the order of the number.
    by_deadline: BTreeMap<(u64, u64), QueueKey>,
    /// The queues with new messages, in their turn.
    marked: VecDeque<QueueKey>,
    /// For each of them, the number of the next hold to look at, and whether more has arrived since the first one was looked at.
    rounds: BTreeMap<QueueKey, (u64, bool)>,
    next_number: u64,
}

impl<T> Default for Holds<T> {
    fn default() -> Self {
        let (by_queue, by_connection, by_deadline, marked, rounds) = Default::default();
        Holds { by_queue, by_connection, by_deadline, marked, rounds, next_number: 1 }
    }
}

impl<T> Holds<T> {
    pub fn count(&self) -> usize {
        self.by_queue.len()
    }

    pub fn all(&self) -> impl Iterator<Item = &Hold<T>> {
        self.by_queue.values()
    }

    pub fn add(&mut self, queue: QueueKey, hold: Hold<T>) {
        let number = self.next_number;
        self.next_number += 1;
        self.by_connection.insert((hold.connection, number), queue);
        self.by_deadline.insert((hold.deadline.to_bits(), number), queue);
        self.by_queue.insert(HoldId { queue, number }, hold);
    }

    pub fn get_mut(&mut self, id: HoldId) -> Option<&mut Hold<T>> {
        self.by_queue.get_mut(&id)
    }

    pub fn remove(&mut self, id: HoldId) -> Option<Hold<T>> {
        let hold = self.by_queue.remove(&id)?;
        self.by_connection.remove(&(hold.connection, id.number));
        self.by_deadline.remove(&(hold.deadline.to_bits(), id.number));
        Some(hold)
    }

    /// Notes that messages have arrived. False if no pull waits for them.
    pub fn mark(&mut self, queue: QueueKey) -> bool {
        if self.first_of(queue, 0).is_none() {
            return false;
        }
        match self.rounds.get_mut(&queue) {
            Some((next, again)) => *again = *next > 0,
            None => {
                self.rounds.insert(queue, (0, false));
                self.marked.push_back(queue);
            }
        }
        true
    }

    pub fn has_marked(&self) -> bool {
        !self.marked.is_empty()
    }

    /// The next hold of a marked queue. It stays held. The queues take turns, so one with thousands of holds delays no other.
    pub fn next_marked(&mut self) -> Option<HoldId> {
        while let Some(queue) = self.marked.pop_front() {
            let (next, again) = self.rounds.remove(&queue)?;
            let found = self.first_of(queue, next);
            let following = found.and_then(|id| self.first_of(queue, id.number + 1));
            let rest = following.map(|id| (id.number, again)).or(again.then_some((0, false)));
            if let Some(rest) = rest {
                self.rounds.insert(queue, rest);
                self.marked.push_back(queue);
            }
            if found.is_some() {
                return found;
            }
        }
        None
    }

    pub fn next_deadline(&self) -> Option<f64> {
        self.by_deadline.first_key_value().map(|((bits, _), _)| f64::from_bits(*bits))
    }

    pub fn first_expired(&self, now: f64) -> Option<HoldId> {
        let (&(bits, number), &queue) = self.by_deadline.first_key_value()?;
        (f64::from_bits(bits) <= now).then_some(HoldId { queue, number })
    }

    pub fn first_of_connection(&self, connection: usize) -> Option<HoldId> {
        let (&(_, number), &queue) = self.by_connection.range((connection, 0)..=(connection, u64::MAX)).next()?;
        Some(HoldId { queue, number })
    }

    fn first_of(&self, queue: QueueKey, number: u64) -> Option<HoldId> {
        self.by_queue.range(HoldId { queue, number }..).next().map(|(id, _)| *id).filter(|id| id.queue == queue)
    }
}
