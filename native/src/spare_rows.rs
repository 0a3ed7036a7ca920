//! Keeps the decoded rows of a large call for the next one, because a rule that steps a population reads them again.
//!
//! No rule may be able to tell such a row from a newly decoded one. A row is therefore kept only if decoding would give
//! the same types in the same order, and if nothing else refers to any of its lists and dicts. It is filed under the
//! `bytes` object of its encoding and handed out once, so neither a rollback nor another writer can make it stale.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::ptr::null_mut;

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyFloat, PyList, PyString, PyTuple};

use crate::cbor::{self, write_head};
use crate::fast_paths::Object;
use crate::messages::MAX_DEPTH;
use crate::writing::{encode_value, write_text};

/// The limit on the encodings of all kept rows. Decoded rows take about ten times as much.
const MAX_TOTAL_BYTES: usize = 2 << 20;
/// A longer row could have more lists and maps than the decoder allows.
const MAX_ROW_BYTES: usize = 1023;

#[derive(Default)]
struct AddressHasher(u64);

impl Hasher for AddressHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_usize(usize::from(*byte)));
    }

    fn write_usize(&mut self, address: usize) {
        self.0 = (self.0 ^ address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[pyclass]
#[derive(Default)]
pub struct SpareRows {
    /// An encoding and its row, by the address of the encoding. Owning the encoding keeps that address unique.
    rows: HashMap<usize, [Py<PyAny>; 2], BuildHasherDefault<AddressHasher>>,
    bytes: usize,
}

#[pymethods]
impl SpareRows {
    #[new]
    fn new() -> Self {
        Self::default()
    }
}

impl SpareRows {
    pub fn clear(&mut self, py: Python<'_>) {
        self.rows.drain().flat_map(|(_, pair)| pair).for_each(|object| object.drop_ref(py));
        self.bytes = 0;
    }

    /// Keeps a row that `encode_if_reusable` has accepted, if there is room. Its call must not change it any more.
    pub fn keep(&mut self, data: Object<'_>, size: usize, row: Object<'_>) {
        if size <= MAX_ROW_BYTES && self.bytes + size <= MAX_TOTAL_BYTES {
            self.bytes += size;
            self.rows.entry(data.as_ptr() as usize).or_insert_with(|| [data.unbind(), row.unbind()]);
        }
    }

    pub fn take<'py>(&mut self, data: &Object<'py>) -> Option<Object<'py>> {
        let [_, row] = self.rows.remove(&(data.as_ptr() as usize))?.map(|object| object.into_bound(data.py()));
        (row.get_refcnt() == 1).then_some(row)
    }
}

/// Encodes a value like `encode_value`. Returns None, after a partial output, if it differs from its decoded copy.
///
/// `owners` is the number of references to the value that the caller knows of.
#[inline(always)]
pub fn encode_if_reusable(item: &Object<'_>, owners: isize, out: &mut Vec<u8>, depth: isize) -> Option<()> {
    if item.is_exact_instance_of::<PyString>() {
        encode_text(item, out)
    } else if item.is_exact_instance_of::<PyDict>() || item.is_exact_instance_of::<PyList>() {
        (item.get_refcnt() == owners && depth < MAX_DEPTH as isize).then(|| encode_container(item, out, depth + 1))?
    } else if let Ok(number) = item.cast_exact::<PyFloat>() {
        cbor::write_float(out, Some(number.value()).filter(|number| number.to_bits() != (-0.0f64).to_bits())?).ok()
    } else if item.is_exact_instance_of::<PyTuple>() {
        None
    } else {
        encode_value(item, out, depth).ok()
    }
}

/// Encodes a list or a dict that no Python code can reach, so that its items can be borrowed instead of counted.
fn encode_container(container: &Object<'_>, out: &mut Vec<u8>, depth: isize) -> Option<()> {
    let (py, pointer) = (container.py(), container.as_ptr());
    if let Ok(list) = container.cast_exact::<PyList>() {
        let length = list.len();
        write_head(out, cbor::LIST, length as u64);
        for index in 0..length {
            // SAFETY: the index is in range, and the unchanged list keeps the item alive.
            let item = unsafe { Borrowed::from_ptr(py, ffi::PyList_GetItem(pointer, index as isize)) };
            encode_if_reusable(&item, 1, out, depth)?;
        }
        return Some(());
    }
    write_head(out, cbor::MAP, container.cast_exact::<PyDict>().ok()?.len() as u64);
    let (mut position, mut key, mut item, mut previous) = (0, null_mut(), null_mut(), 0..0);
    // SAFETY: the container is a dict, which stays unchanged and keeps its keys and items alive.
    while unsafe { ffi::PyDict_Next(pointer, &mut position, &mut key, &mut item) } != 0 {
        // SAFETY: as above.
        let (key, item) = unsafe { (Borrowed::from_ptr(py, key), Borrowed::from_ptr(py, item)) };
        let start = out.len();
        encode_text(&key, out)?;
        if out[start..].iter().le(&out[previous]) {
            return None; // the canonical order is that of the encoded keys
        }
        previous = start..out.len();
        encode_if_reusable(&item, 1, out, depth)?;
    }
    Some(())
}

#[inline(always)]
fn encode_text(item: &Object<'_>, out: &mut Vec<u8>) -> Option<()> {
    let text = item.cast_exact::<PyString>().ok()?.to_str().ok()?;
    if text.len() <= 8 {
        // Most texts are keys, and copying so few bytes one by one is faster than calling `memcpy`.
        out.push(cbor::TEXT << 5 | text.len() as u8);
        text.bytes().for_each(|byte| out.push(byte));
    } else {
        write_text(out, text);
    }
    Some(())
}
