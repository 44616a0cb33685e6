//! Holds and answers the pulls that Python has decided about. `trmq.broker.server.pull_runs` drives it.

use std::io::Write;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};
use pyo3::{PyTraverseError, PyVisit, intern};

use super::pulls::{Pulls, RecentWrites};
use crate::answer::{self, Offsets};
use crate::holds::{Hold, HoldId, Holds, QueueKey};
use crate::pulls::{Found, Wish};
use crate::select::Room;

type Bytes<'py> = Bound<'py, PyBytes>;
type Object<'py> = Bound<'py, PyAny>;
/// The `KnownPull`, the next offset, and the messages and bytes of an answer.
type Delivered = (Py<PyAny>, i64, i64, usize);
type Taken<'py> = (usize, Bytes<'py>, Vec<Delivered>, Vec<(Py<PyAny>, i64)>);
type Served<'py> = (Vec<(Py<PyAny>, Bytes<'py>)>, Vec<Delivered>, Vec<Object<'py>>);

/// A call ends after answers of this size, so that the broker can write them and let other connections go first.
const ANSWERS_BYTES_MAX: usize = 256 << 10;
/// One call looks at this many held pulls, and answers on this many connections. Each of these costs a write.
const LOOKS_MAX: usize = 256;
const CONNECTIONS_MAX: usize = 16;

#[pyclass(frozen)]
pub struct Decision {
    known: Py<PyAny>,
    #[pyo3(get)]
    facts: Py<PyAny>,
    index: Py<PyAny>,
    queue: QueueKey,
    binary: bool,
    version: i16,
    wish: Wish,
    units_max: usize,
    wait_s: f64,
    commits: bool,
    /// The number of the last connection's history that did not need the handler.
    cleared_for: AtomicI64,
}

#[pymethods]
impl Decision {
    #[new]
    #[allow(clippy::too_many_arguments)]
    fn new(
        known: Py<PyAny>,
        facts: Py<PyAny>,
        index: Py<PyAny>,
        queue: (Bound<PyString>, i32),
        binary: bool,
        version: i16,
        room: (i64, i64),
        tags_codes: Option<Vec<i64>>,
        unpacks: bool,
        units_max: usize,
        wait_s: f64,
        commits: bool,
    ) -> PyResult<Self> {
        let wish = Wish { room: Room { messages: room.0, bytes: room.1, is_empty: true }, tags_codes, unpacks };
        let (queue, cleared_for) = ((queue.0.hash()?, queue.1), AtomicI64::new(0));
        Ok(Decision { known, facts, index, queue, binary, version, wish, units_max, wait_s, commits, cleared_for })
    }

    fn __traverse__(&self, visit: PyVisit) -> Result<(), PyTraverseError> {
        [&self.known, &self.facts, &self.index].into_iter().try_for_each(|object| visit.call(object))
    }
}

impl Decision {
    fn max_offset(&self, py: Python) -> PyResult<i64> {
        self.index.bind(py).getattr(intern!(py, "max_offset"))?.extract()
    }

    /// Whether it applies now to a pull of this connection.
    fn applies(&self, conn: &Object, history: &Object, moment: &Moment) -> PyResult<bool> {
        let py = history.py();
        if !self.facts.is(&moment.facts) {
            return Ok(false);
        }
        let number = history.getattr(intern!(py, "number"))?.extract()?;
        if moment.has_resets || self.cleared_for.load(Relaxed) != number {
            if self.known.bind(py).call_method1(intern!(py, "needs_handler"), (conn,))?.is_truthy()? {
                return Ok(false);
            }
            self.cleared_for.store(number, Relaxed);
        }
        Ok(true)
    }

    /// `None` leaves the pull to Python.
    fn find<'a>(&self, offset: i64, moment: &'a Moment) -> PyResult<Option<Found<'a>>> {
        let py = moment.facts.py();
        let units: Bytes = self.index.bind(py).call_method1(intern!(py, "units_in_memory"), (offset, self.units_max))?.cast_into()?;
        Ok(moment.recent.as_ref().and_then(|recent| recent.0.find(units.as_bytes(), offset, moment.min_phy, &self.wish)))
    }
}

/// The broker's state during one call.
#[derive(FromPyObject)]
struct Moment<'py> {
    #[pyo3(item(0))]
    facts: Object<'py>,
    #[pyo3(item(1))]
    recent: Option<PyRef<'py, RecentWrites>>,
    #[pyo3(item(2))]
    min_phy: i64,
    #[pyo3(item(3))]
    has_resets: bool,
}

/// The answers for one connection: each head, with its records.
#[derive(Default)]
struct Answers<'a> {
    frames: Vec<(Vec<u8>, Vec<&'a [u8]>)>,
    size: usize,
}

impl<'a> Answers<'a> {
    fn add(&mut self, py: Python, decision: &Decision, opaque: i32, found: Found<'a>) -> PyResult<Delivered> {
        let (min, max) = (decision.index.bind(py).getattr(intern!(py, "min_offset"))?.extract()?, decision.max_offset(py)?);
        let size = found.records.iter().map(|record| record.len()).sum();
        let head = answer::found(decision.binary, opaque, decision.version, &Offsets { next: found.next_offset, min, max }, size);
        self.size += head.len() + size;
        self.frames.push((head, found.records));
        Ok((decision.known.clone_ref(py), found.next_offset, found.messages, size))
    }

    fn joined<'py>(&self, py: Python<'py>) -> PyResult<Bytes<'py>> {
        let mut parts = self.frames.iter().flat_map(|(head, records)| std::iter::once(head.as_slice()).chain(records.iter().copied()));
        PyBytes::new_with(py, self.size, |mut out| Ok(parts.try_for_each(|part| out.write_all(part))?))
    }
}

struct HeldPull {
    decision: Py<Decision>,
    conn: Py<PyAny>,
    history: Py<PyAny>,
    opaque: i32,
    asked_offset: i64,
    commit_offset: i64,
    /// It moves past the messages that the filter rejects.
    offset: i64,
}

#[pyclass]
#[derive(Default)]
pub struct HeldPulls(Holds<HeldPull>);

#[pymethods]
impl HeldPulls {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn __len__(&self) -> usize {
        self.0.count()
    }

    fn __traverse__(&self, visit: PyVisit) -> Result<(), PyTraverseError> {
        let mut objects = self.0.all().flat_map(|Hold { pull, .. }| [pull.decision.as_any(), &pull.conn, &pull.history]);
        objects.try_for_each(|object| visit.call(object))
    }

    fn __clear__(&mut self) {
        self.0 = Holds::default();
    }

    #[allow(clippy::too_many_arguments)]
    fn take<'py>(
        &mut self,
        pulls: &Pulls,
        first: usize,
        decided: Bound<'py, PyDict>,
        moment: Moment<'py>,
        conn: Object<'py>,
        history: Object<'py>,
        now: f64,
        holds_max: usize,
        permits: Option<Object<'py>>,
    ) -> PyResult<Taken<'py>> {
        let (py, mut taken) = (conn.py(), 0);
        let (mut answers, mut delivered, mut commits) = (Answers::default(), Vec::new(), Vec::new());
        for (number, pull) in pulls.run.pulls.iter().enumerate().skip(first) {
            let Some(Ok(decided)) = decided.get_item(pulls.shape(py, number))?.map(Bound::cast_into::<Decision>) else { break };
            let (decision, max_offset) = (decided.get(), decided.get().max_offset(py)?);
            let is_permitted = || permits.as_ref().map_or(Ok(true), |permits| permits.call1((number,))?.is_truthy());
            let may_go_on = pull.commit_offset <= max_offset && answers.size <= ANSWERS_BYTES_MAX;
            if !may_go_on || !is_permitted()? || !decision.applies(&conn, &history, &moment)? {
                break;
            }
            if pull.offset != max_offset {
                let Some(found) = decision.find(pull.offset, &moment)?.filter(|found| found.messages > 0) else { break };
                delivered.push(answers.add(py, decision, pull.opaque, found)?);
            } else if self.0.count() < holds_max && now >= 0.0 {
                let held = HeldPull {
                    decision: decided.clone().unbind(),
                    conn: conn.clone().unbind(),
                    history: history.clone().unbind(),
                    opaque: pull.opaque,
                    asked_offset: pull.offset,
                    commit_offset: pull.commit_offset,
                    offset: pull.offset,
                };
                self.0.add(conn.as_ptr().addr(), Hold { queue: decision.queue, deadline: now + decision.wait_s, pull: held });
            } else {
                break;
            }
            commits.extend(decision.commits.then(|| (decision.known.clone_ref(py), pull.commit_offset)));
            taken += 1;
        }
        Ok((taken, answers.joined(py)?, delivered, commits))
    }

    fn mark(&mut self, topic: Bound<PyString>, queue_id: i32) -> PyResult<bool> {
        Ok(self.0.mark((topic.hash()?, queue_id)))
    }

    #[getter]
    fn has_marked(&self) -> bool {
        self.0.has_marked()
    }

    fn serve<'py>(&mut self, moment: Moment<'py>) -> PyResult<Served<'py>> {
        let (py, mut size) = (moment.facts.py(), 0);
        let (mut answered, mut delivered, mut given_back) = (Vec::<(Py<PyAny>, Answers)>::new(), Vec::new(), Vec::new());
        for _ in 0..LOOKS_MAX {
            if size > ANSWERS_BYTES_MAX || answered.len() == CONNECTIONS_MAX {
                break;
            }
            let Some(id) = self.0.next_marked() else { break };
            let Some(Hold { pull, .. }) = self.0.get_mut(id) else { continue };
            let decision = pull.decision.get();
            let applies = decision.applies(pull.conn.bind(py), pull.history.bind(py), &moment)?;
            let found = if applies { decision.find(pull.offset, &moment)? } else { None };
            match found {
                Some(found) if found.messages > 0 => {
                    let at = answered.iter().position(|(conn, _)| conn.is(&pull.conn)).unwrap_or_else(|| {
                        answered.push((pull.conn.clone_ref(py), Answers::default()));
                        answered.len() - 1
                    });
                    let Some((_, answers)) = answered.get_mut(at) else { continue };
                    let one = answers.add(py, decision, pull.opaque, found)?;
                    size += one.3;
                    delivered.push(one);
                    self.0.remove(id);
                }
                _ => {
                    pull.offset = found.map_or(pull.offset, |found| found.next_offset);
                    if !applies || pull.offset != decision.max_offset(py)? {
                        given_back.extend(self.give_back(py, id)?);
                    }
                }
            }
        }
        let frames = answered.into_iter().map(|(conn, answers)| Ok((conn, answers.joined(py)?)));
        Ok((frames.collect::<PyResult<_>>()?, delivered, given_back))
    }

    #[getter]
    fn next_deadline(&self) -> f64 {
        self.0.next_deadline().unwrap_or(f64::INFINITY)
    }

    fn give_back_expired<'py>(&mut self, py: Python<'py>, now: f64, count_max: usize) -> PyResult<Vec<Object<'py>>> {
        self.0.take_expired(now, count_max).into_iter().filter_map(|id| self.give_back(py, id).transpose()).collect()
    }

    fn give_back_of<'py>(&mut self, conn: Object<'py>, count_max: usize) -> PyResult<Vec<Object<'py>>> {
        let ids = self.0.of_connection(conn.as_ptr().addr(), count_max);
        ids.into_iter().filter_map(|id| self.give_back(conn.py(), id).transpose()).collect()
    }
}

impl HeldPulls {
    /// Removes a hold, and returns the `Hold` that the handler would have made.
    fn give_back<'py>(&mut self, py: Python<'py>, id: HoldId) -> PyResult<Option<Object<'py>>> {
        let Some(Hold { deadline, pull, .. }) = self.0.remove(id) else { return Ok(None) };
        let arguments = (&pull.conn, pull.opaque, pull.asked_offset, pull.commit_offset, pull.offset, deadline);
        pull.decision.get().known.bind(py).call_method1(intern!(py, "ordinary_hold"), arguments).map(Some)
    }
}
