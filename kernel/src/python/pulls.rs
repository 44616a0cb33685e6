//! Pulls and the newest writes of the log, for Python.

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::pulls;

type Bytes<'py> = Bound<'py, PyBytes>;

#[pyclass(frozen)]
pub struct Pulls {
    #[pyo3(get)]
    end: usize,
    #[pyo3(get)]
    count: usize,
    pub(super) run: pulls::Pulls,
    data: PyBackedBytes,
}

impl Pulls {
    pub fn new(data: Bytes, run: pulls::Pulls) -> Self {
        Pulls { end: run.pulls.last().map_or(0, |last| last.frame.end), count: run.pulls.len(), run, data: data.into() }
    }
}

#[pymethods]
impl Pulls {
    fn frame<'py>(&self, py: Python<'py>, number: usize) -> Option<Bytes<'py>> {
        Some(PyBytes::new(py, self.data.get(self.run.pulls.get(number)?.frame.clone())?))
    }

    pub(super) fn shape<'py>(&self, py: Python<'py>, number: usize) -> Option<Bytes<'py>> {
        Some(PyBytes::new(py, self.run.shapes.get(self.run.pulls.get(number)?.shape.clone())?))
    }
}

#[pyclass]
pub struct RecentWrites(pub(super) pulls::RecentWrites<PyBackedBytes>);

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
}
