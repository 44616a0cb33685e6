//! Stored records and the key index, for Python.

use std::cell::Cell;
use std::num::NonZeroU32;

use pyo3::buffer::{Element, PyBuffer};
use pyo3::exceptions::{PyIndexError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PySet};

use crate::key_index;
use crate::properties::Names;
use crate::record;
use crate::walk::{Unusual, Window};

type Bytes<'py> = Bound<'py, PyBytes>;
type QueueUnits<'py> = (Bytes<'py>, i32, i64, i64, i64, Bytes<'py>);
type Walked<'py> = (i64, i64, Vec<u32>, Vec<QueueUnits<'py>>, Bytes<'py>);

/// As in `trmq.log.index.slots`.
const PAGE_SLOTS: usize = 1024;
const ABSENT: u8 = 0;
const DIRTY: u8 = 2;

#[pyfunction]
pub fn sound_end(data: &[u8], base: i64, room: i64, checked_from: i64, phy: i64) -> i64 {
    Window { data, base, room, checked_from }.sound_end(phy)
}

#[pyclass(frozen)]
pub struct Walker(Unusual);

#[pymethods]
impl Walker {
    #[new]
    fn new(topics: Vec<Vec<u8>>, properties: Vec<Vec<u8>>) -> Self {
        Walker(Unusual { topics: Names(topics), properties: Names(properties) })
    }

    #[allow(clippy::too_many_arguments)]
    fn gather<'py>(
        &self,
        data: Bytes<'py>,
        base: i64,
        room: i64,
        checked_from: i64,
        phy: i64,
        stop: i64,
        count_max: usize,
    ) -> Option<Walked<'py>> {
        let walked = Window { data: data.as_bytes(), base, room, checked_from }.gather(phy, stop, count_max, &self.0);
        let (bytes, found) = (|some: &[u8]| PyBytes::new(data.py(), some), walked.gathered);
        let runs = found.runs.iter().map(|run| (bytes(run.topic), run.queue_id, run.first, run.phy, run.end, bytes(&run.units)));
        (walked.end > phy).then(|| (walked.end, walked.store_ms, found.checksums, runs.collect(), bytes(&found.keys)))
    }
}

#[pyfunction]
pub fn checksum_group(py: Python<'_>, start: u64, checks: Vec<u32>) -> Bytes<'_> {
    PyBytes::new(py, &record::checksum_group(start, &checks))
}

#[pyfunction]
pub fn earliest_ms(keys: &[u8]) -> i64 {
    key_index::earliest_ms(keys)
}

fn cells<'a, T: Element>(py: Python<'a>, buffer: &'a PyBuffer<T>) -> PyResult<&'a [Cell<T>]> {
    buffer.as_mut_slice(py).ok_or_else(|| PyValueError::new_err("the buffer must be writable and contiguous"))
}

#[pyfunction]
pub fn link_slots<'py>(
    keys: &[u8],
    first: i32,
    begin_ms: i64,
    values: PyBuffer<i32>,
    states: PyBuffer<u8>,
    load: Bound<'py, PyAny>,
) -> PyResult<(Bytes<'py>, usize)> {
    let py = load.py();
    let (values, states) = (cells(py, &values)?, cells(py, &states)?);
    let count = NonZeroU32::try_from(u32::try_from(values.len())?)?;
    let slots: Vec<_> = key_index::unpack(keys).map(|key| (key.hash % count) as usize).collect();
    // No slot changes before all pages are loaded.
    for page in slots.iter().map(|slot| slot / PAGE_SLOTS) {
        let state = states.get(page).ok_or_else(|| PyIndexError::new_err(page))?;
        if state.get() == ABSENT {
            load.call1((page,))?;
        }
        state.set(DIRTY);
    }
    // Nearly each slot misses the processor's cache. In a loop that does nothing else, many of these misses overlap.
    let mut previous = Vec::with_capacity(slots.len());
    previous.extend(slots.iter().filter_map(|slot| values.get(*slot)).zip(first..i32::MAX).map(|(slot, index)| slot.replace(index)));
    let used = previous.iter().filter(|index| **index == 0).count();
    Ok((PyBytes::new(py, &key_index::entries(keys, begin_ms, &previous)), used))
}

#[pyfunction]
pub fn pages_for_disk(py: Python<'_>, values: PyBuffer<i32>, numbers: Vec<usize>) -> PyResult<Vec<Bytes<'_>>> {
    let values = cells(py, &values)?;
    let copy = |number| {
        let page = values.chunks(PAGE_SLOTS).nth(number).ok_or_else(|| PyIndexError::new_err(number))?;
        let slots: Vec<_> = page.iter().map(|slot| slot.get().to_be_bytes()).collect();
        Ok(PyBytes::new(py, slots.as_flattened()))
    };
    numbers.into_iter().map(copy).collect()
}

/// A release has offered it. The broker uses `link_slots`.
#[pyfunction]
pub fn link_keys<'py>(
    keys: &[u8],
    first: i32,
    begin_ms: i64,
    slots: NonZeroU32,
    pages: Bound<'py, PyDict>,
    dirty: Bound<'py, PySet>,
    load: Bound<'py, PyAny>,
) -> PyResult<(Bytes<'py>, usize)> {
    let find = |key: key_index::Key| {
        let slot = (key.hash % slots) as usize;
        let number = (slot / PAGE_SLOTS).into_pyobject(pages.py())?;
        let page = pages.get_item(&number)?.map_or_else(|| load.call1((&number,)), Ok)?;
        dirty.add(number)?;
        Ok((page, slot % PAGE_SLOTS))
    };
    // No slot changes before all pages are loaded.
    let places: Vec<_> = key_index::unpack(keys).map(find).collect::<PyResult<_>>()?;
    let mut previous = Vec::with_capacity(places.len());
    for ((page, at), index) in places.iter().zip(first..i32::MAX) {
        let at = at.into_pyobject(pages.py())?;
        previous.push(page.get_item(&at)?.extract()?);
        page.set_item(at, index)?;
    }
    let used = previous.iter().filter(|index| **index == 0).count();
    Ok((PyBytes::new(pages.py(), &key_index::entries(keys, begin_ms, &previous)), used))
}
