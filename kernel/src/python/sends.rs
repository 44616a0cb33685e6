//! Sends, for Python.

use std::borrow::Cow;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};
use pyo3::{intern, pybacked::PyBackedBytes};

use crate::answer::Form;
use crate::append::{self, Broker, Place};
use crate::properties::Names;
use crate::sends::{self, Limits};

type Bytes<'py> = Bound<'py, PyBytes>;

#[pyclass(frozen)]
pub struct SendCutter(Limits);

#[pymethods]
impl SendCutter {
    #[new]
    fn new(frame_bytes_max: usize, header_bytes_max: usize, rare: Vec<Vec<u8>>) -> Self {
        SendCutter(Limits { frame_bytes_max, header_bytes_max, rare: Names(rare) })
    }

    fn cut(&self, data: Bytes, at: usize) -> Option<Sends> {
        let run = sends::Sends::cut(data.as_bytes(), at, &self.0)?;
        Some(Sends { end: run.sends.last()?.frame.end, count: run.sends.len(), waits: run.waits, run, data: data.into() })
    }
}

#[pyclass(frozen)]
pub struct Stamp(append::Stamp);

#[pymethods]
impl Stamp {
    #[new]
    fn new(
        store_host: Vec<u8>,
        suffix: Vec<u8>,
        body_bytes_max: usize,
        batch_bytes_max: usize,
        id_prefix: Vec<u8>,
        fields: Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>,
        version: i16,
    ) -> Self {
        Stamp(append::Stamp { store_host, suffix, body_bytes_max, batch_bytes_max, answer: Form { id_prefix, fields, version } })
    }
}

#[pyclass(frozen)]
pub struct Sends {
    #[pyo3(get)]
    end: usize,
    #[pyo3(get)]
    count: usize,
    #[pyo3(get)]
    waits: bool,
    run: sends::Sends,
    data: PyBackedBytes,
}

type QueueUnits<'py> = (Bound<'py, PyAny>, i64, i64, i64, Bytes<'py>);
type Appended<'py> = (Bytes<'py>, Vec<u32>, Vec<QueueUnits<'py>>, Bytes<'py>, Vec<i64>, Bytes<'py>);

#[pymethods]
impl Sends {
    fn frame<'py>(&self, py: Python<'py>, number: usize) -> Option<Bytes<'py>> {
        Some(PyBytes::new(py, self.data.get(self.run.sends.get(number)?.frame.clone())?))
    }

    #[allow(clippy::too_many_arguments)]
    fn append<'py>(
        &self,
        first: usize,
        stamp: &Stamp,
        born_host: &[u8],
        phy: i64,
        room: i64,
        store_ms: i64,
        plain_queues: Bound<'py, PyAny>,
        find_queue: Bound<'py, PyAny>,
        admit: Bound<'py, PyAny>,
        ask_each: bool,
    ) -> PyResult<Appended<'py>> {
        let py = find_queue.py();
        let mut broker = Callbacks { plain_queues, find_queue, admit, ask_each, topic: None, queues: Vec::new(), error: None };
        let out = append::append(&self.run, &self.data, first, &stamp.0, &Place { phy, room, store_ms, born_host }, &mut broker);
        broker.error.map_or(Ok(()), Err)?;
        let bytes = |data: &[u8]| PyBytes::new(py, data);
        let runs = broker.queues.into_iter().zip(&out.gathered.runs).filter(|(_, run)| !run.units.is_empty());
        let runs = runs.map(|(queue, run)| (queue, run.first, run.phy, run.end, bytes(&run.units))).collect();
        Ok((bytes(&out.records), out.gathered.checksums, runs, bytes(&out.gathered.keys), out.ends, bytes(&out.answers)))
    }
}

struct Callbacks<'py> {
    plain_queues: Bound<'py, PyAny>,
    find_queue: Bound<'py, PyAny>,
    admit: Bound<'py, PyAny>,
    ask_each: bool,
    /// The topic that was asked for last, and its `plain_queues`.
    topic: Option<(Bound<'py, PyString>, i64)>,
    /// In the order of the unit runs.
    queues: Vec<Bound<'py, PyAny>>,
    error: Option<PyErr>,
}

impl Callbacks<'_> {
    fn kept<T>(&mut self, result: PyResult<T>) -> Option<T> {
        result.map_err(|error| self.error = Some(error)).ok()
    }
}

impl Broker for Callbacks<'_> {
    fn next_offset(&mut self, topic: &[u8], queue_id: i32) -> Option<i64> {
        let topic = str::from_utf8(topic).ok()?;
        if self.topic.as_ref().is_none_or(|(last, _)| last != topic) {
            let name = PyString::new(self.find_queue.py(), topic);
            let count = self.kept(self.plain_queues.call1((&name,)).and_then(|count| count.extract()))?;
            self.topic = Some((name, count));
        }
        let (name, _) = self.topic.as_ref().filter(|(_, count)| i64::from(queue_id) < *count)?;
        let queue = self.kept(self.find_queue.call1(((name, queue_id),))).filter(|queue| !queue.is_none())?;
        let next = self.kept(queue.getattr(intern!(queue.py(), "next_offset")).and_then(|next| next.extract()))?;
        self.queues.push(queue);
        Some(next)
    }

    fn admit<'a>(&mut self, number: usize, topic: &[u8], unique: Option<&'a [u8]>, phy: i64) -> Option<Cow<'a, [u8]>> {
        if !self.ask_each && unique.is_some() {
            return unique.map(Cow::from);
        }
        let verdict = self.admit.call1((number, String::from_utf8_lossy(topic), unique.map(String::from_utf8_lossy), phy));
        self.kept(verdict.and_then(|key| key.extract::<Option<String>>()))?.map(|key| key.into_bytes().into())
    }
}
