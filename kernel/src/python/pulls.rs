//! Pulls and the newest writes of the log, for Python.

use std::io::Write;
use std::ops::Range;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyFrozenSet, PyList};

use crate::answer::{self, Offsets};
use crate::pulls::{self, Found, Pull};
use crate::select::Room;

type Bytes<'py> = Bound<'py, PyBytes>;

#[pyclass(frozen)]
pub struct Pulls {
    #[pyo3(get)]
    end: usize,
    #[pyo3(get)]
    count: usize,
    #[pyo3(get)]
    requests: Py<PyList>,
    frames: Vec<Range<usize>>,
    data: PyBackedBytes,
}

impl Pulls {
    pub fn new(data: Bytes, pulls::Pulls { pulls, shapes }: pulls::Pulls) -> PyResult<Self> {
        let (py, end) = (data.py(), pulls.last().map_or(0, |last| last.frame.end));
        let shape = |pull: &Pull| PyBytes::new(py, shapes.get(pull.shape.clone()).unwrap_or_default());
        let requests = PyList::new(py, pulls.iter().map(|one| (shape(one), one.opaque, one.offset, one.commit_offset)))?;
        let (count, frames) = (pulls.len(), pulls.into_iter().map(|pull| pull.frame).collect());
        Ok(Pulls { end, count, requests: requests.unbind(), frames, data: data.into() })
    }
}

#[pymethods]
impl Pulls {
    fn frame<'py>(&self, py: Python<'py>, number: usize) -> Option<Bytes<'py>> {
        Some(PyBytes::new(py, self.data.get(self.frames.get(number)?.clone())?))
    }
}

#[pyclass(frozen)]
pub struct PullForm {
    binary: bool,
    version: i16,
    room: Room,
    codes: Option<Py<PyFrozenSet>>,
}

#[pymethods]
impl PullForm {
    #[new]
    fn new(binary: bool, version: i16, messages: i64, bytes: i64, codes: Option<Py<PyFrozenSet>>) -> Self {
        PullForm { binary, version, room: Room { messages, bytes, is_empty: true }, codes }
    }
}

#[pyclass]
pub struct RecentWrites(pulls::RecentWrites<PyBackedBytes>);

type Answered<'py> = (Option<Bytes<'py>>, usize, usize, i64);

#[pymethods]
impl RecentWrites {
    #[new]
    fn new(bytes_max: usize) -> Self {
        RecentWrites(pulls::RecentWrites::new(bytes_max))
    }

    fn add(&mut self, start: i64, data: Bytes) {
        self.0.add(start, data.into());
    }

    fn clear(&mut self) {
        self.0.clear();
    }

    fn get<'py>(&self, py: Python<'py>, start: i64, size: i64) -> Option<Bytes<'py>> {
        Some(PyBytes::new(py, self.0.get(start, size)?))
    }

    #[allow(clippy::too_many_arguments)]
    fn answer<'py>(
        &self,
        form: &PullForm,
        opaque: i32,
        units: Bytes<'py>,
        offset: i64,
        min_offset: i64,
        max_offset: i64,
        min_phy: i64,
    ) -> PyResult<Option<Answered<'py>>> {
        let py = units.py();
        let is_wanted = |code| form.codes.as_ref().map_or(Some(true), |codes| codes.bind(py).contains(code).ok());
        let Some(Found { records, passed }) = self.0.find(units.as_bytes(), min_phy, form.room, is_wanted) else { return Ok(None) };
        let (next, size) = (offset.saturating_add(passed as i64), records.iter().map(|record| record.len()).sum());
        if records.is_empty() {
            return Ok(Some((None, 0, 0, next)));
        }
        let head = answer::found(form.binary, opaque, form.version, &Offsets { next, min: min_offset, max: max_offset }, size);
        let mut parts = std::iter::once(head.as_slice()).chain(records.iter().copied());
        let frame = PyBytes::new_with(py, head.len() + size, |mut out| Ok(parts.try_for_each(|part| out.write_all(part))?))?;
        Ok(Some((Some(frame), records.len(), size, next)))
    }
}
