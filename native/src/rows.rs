//! Fast paths that read the rows of a fast world (`agentworld.fast.tables`) and find their changes (`outputs`).

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyString, PyType};
use pyo3::{intern, IntoPyObjectExt};

use crate::call_cache::{CallCache, Layout};
use crate::cbor::{Abort, FastResult, Reader};
use crate::fast_paths::{find, GilCell, Object, Original};
use crate::messages::decode_with_texts;
use crate::spare_rows::encode_if_reusable;
use crate::texts::SharedTexts;
use crate::tree::MAX_KEY_BYTES;
use crate::writing::{encode_value, exact_type, require};

const RECENT_KEYS: usize = 1 << 13;
const MAX_CACHED_KEYS: usize = 1 << 15;
/// A call with fewer rows, such as a usual action, leaves the spare rows of the last beat in place.
const MANY_ROWS: usize = 32;

/// Returns the current value of a row, which is None if it does not exist. Repeating this changes nothing.
#[inline(always)]
fn load<'py>(cache: &CallCache<'_, 'py>, state_key: Object<'py>) -> FastResult<Object<'py>> {
    let row = match find(&*cache.now()?, &state_key)? {
        Some(row) => row,
        None => load_stored(cache, &state_key)?,
    };
    cache.set_last_row(state_key);
    Ok(row)
}

#[inline(never)]
fn load_stored<'py>(cache: &CallCache<'_, 'py>, state_key: &Object<'py>) -> FastResult<Object<'py>> {
    let data = find(&*cache.had()?, state_key)?.ok_or(Abort::Fallback)?;
    let row = match cache.spare_rows().and_then(|mut spare_rows| spare_rows.take(&data)) {
        Some(row) => row,
        None if data.is_none() => data,
        None => decode(&data)?,
    };
    cache.now()?.set_item(state_key, &row)?;
    Ok(row)
}

fn decode<'py>(data: &Object<'py>) -> FastResult<Object<'py>> {
    static TEXTS: GilCell<Option<SharedTexts>> = GilCell::new(None);
    let mut texts = TEXTS.borrow(data.py())?;
    let mut reader = Reader::new(exact_type::<PyBytes>(data)?.as_bytes());
    let row = decode_with_texts(data.py(), &mut reader, 0, texts.get_or_insert_default())?;
    require(reader.is_at_end()).map(|()| row)
}

/// Accelerates `_load_row`.
#[pyfunction]
pub fn accelerate_load<'py>(original: Original<'py>, class: &Bound<'py, PyType>) -> PyResult<Object<'py>> {
    let layout = Layout::new(class)?;
    original.accelerate(move |_, arguments| {
        let [call, state_key] = arguments else { return Err(Abort::Fallback) };
        load(&layout.open(call)?, state_key.clone())
    })
}

/// Accelerates the method `__getitem__`, `get` or `setdefault` of the table whose state keys start with `prefix`.
#[pyfunction]
pub fn accelerate_lookup<'py>(
    original: Original<'py>,
    class: &Bound<'py, PyType>,
    calls: Py<PyList>,
    prefix: Py<PyString>,
) -> PyResult<Object<'py>> {
    let (arities, returns_default) = match original.0.getattr("__name__")?.extract()? {
        "get" => (1..=2, true),
        "setdefault" => (2..=2, false),
        _ => (1..=1, false),
    };
    let layout = Layout::new(class)?;
    let state_keys =
        GilCell::new(StateKeys { prefix, by_text: PyDict::new(class.py()).unbind(), by_address: Vec::new() });
    original.accelerate(move |py, arguments| {
        let calls = calls.bind(py);
        require(arities.contains(&arguments.len()))?;
        let call = calls.get_item(calls.len().checked_sub(1).ok_or(Abort::Fallback)?)?;
        let row = load(&layout.open(&call)?, state_keys.borrow(py)?.join(exact_type(&arguments[0])?)?)?;
        if !row.is_none() {
            return Ok(row);
        }
        require(returns_default).map(|()| arguments.get(1).cloned().unwrap_or(row))
    })
}

/// Caches `prefix + key` for the keys of one table, which saves allocating and hashing that string.
struct StateKeys {
    prefix: Py<PyString>,
    by_text: Py<PyDict>,
    /// Recent keys with their state keys. The links of decoded rows are shared strings, so their addresses recur.
    by_address: Vec<Option<[Py<PyAny>; 2]>>,
}

impl StateKeys {
    #[inline(always)]
    fn join<'py>(&mut self, key: &Bound<'py, PyString>) -> PyResult<Object<'py>> {
        let slot = key.as_ptr() as usize / 64 % RECENT_KEYS; // a short string takes about 64 bytes
        match self.by_address.get(slot) {
            Some(Some([recent, state_key])) if recent.is(key) => Ok(state_key.bind(key.py()).clone()),
            _ => self.join_by_text(key, slot),
        }
    }

    #[inline(never)]
    fn join_by_text<'py>(&mut self, key: &Object<'py>, slot: usize) -> PyResult<Object<'py>> {
        let (py, by_text) = (key.py(), self.by_text.bind(key.py()));
        let Some(state_key) = find(by_text, key)? else {
            if by_text.len() >= MAX_CACHED_KEYS {
                by_text.clear();
            }
            let state_key = self.prefix.bind(py).add(key)?;
            // A longer text names no row, and can have any size.
            if state_key.len()? <= MAX_KEY_BYTES {
                by_text.set_item(key, &state_key)?;
            }
            return Ok(state_key);
        };
        self.by_address.resize_with(RECENT_KEYS, || None);
        let old = self.by_address[slot].replace([key.clone().unbind(), state_key.clone().unbind()]);
        old.into_iter().flatten().for_each(|text| text.drop_ref(py));
        Ok(state_key)
    }
}

/// Accelerates `_encode_changes`.
#[pyfunction]
pub fn accelerate_changes<'py>(
    original: Original<'py>,
    class: &Bound<'py, PyType>,
    depth: isize,
    max_row_bytes: usize,
) -> PyResult<Object<'py>> {
    let layout = Layout::new(class)?;
    original.accelerate(move |py, arguments| {
        let [call] = arguments else { return Err(Abort::Fallback) };
        let cache = layout.open(call)?;
        let (now, had) = (cache.now()?, cache.had()?);
        let mut spare_rows = if now.len() < MANY_ROWS { None } else { cache.spare_rows() };
        if let Some(spare_rows) = &mut spare_rows {
            spare_rows.clear(py);
        }
        let (rows, counted, mut data) = (PyDict::new(py), PyDict::new(py), Vec::with_capacity(512));
        for (key, row) in now.iter() {
            let mut stored = match find(&had, &key)? {
                Some(stored) => stored,
                None => fetch_unread(call, &now, &key)?,
            };
            data.clear();
            let is_reusable = encode_if_reusable(&row, 2, &mut data, depth).is_some(); // `now` and `row` own it
            if !is_reusable {
                data.clear();
                encode_value(&row, &mut data, depth)?;
            }
            let existed = !stored.is_none();
            let is_same = if existed { exact_type::<PyBytes>(&stored)?.as_bytes() == data } else { row.is_none() };
            if !is_same {
                require(data.len() <= max_row_bytes)?;
                stored = if row.is_none() { row.clone() } else { PyBytes::new(py, &data).into_any() };
                rows.set_item(&key, &stored)?;
                if !existed || row.is_none() {
                    counted.set_item(&key, &stored)?;
                }
            }
            if let Some(spare_rows) = spare_rows.as_mut().filter(|_| is_reusable && !row.is_none()) {
                spare_rows.keep(stored, data.len(), row);
            }
        }
        Ok((rows, counted).into_bound_py_any(py)?)
    })
}

/// Returns the encoding of a row that the rule has written without reading it.
///
/// This runs Python code, so a finalizer may add to `now`. PyO3's iterator would then panic, and abort the process.
fn fetch_unread<'py>(call: &Object<'py>, now: &Bound<'py, PyDict>, key: &Object<'py>) -> PyResult<Object<'py>> {
    let (py, count) = (call.py(), now.len());
    let stored = call.getattr(intern!(py, "draft"))?.call_method1(intern!(py, "row"), (key,))?;
    if now.len() != count {
        return Err(PyRuntimeError::new_err("dictionary changed size during iteration"));
    }
    Ok(stored)
}
