//! Calls of a module for actions that follow each other, each on what those before it leave.
//!
//! They are made before their turn, as a processor that has just made one has all at hand for the next. The kernel takes
//! an answer only if at its turn a call would be given and read the same.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::calls::{ModuleCall, Pointer, WASMTIME};
use crate::cbor::{self, Done, Reader, Stop, NULL_BYTE};
use crate::writing::write_bytes;

type Found = Option<Vec<u8>>;

/// What the calls of a row may have read in all, since that is kept until their turn.
const MAX_READ_BYTES: usize = 8 * 1024 * 1024;

/// No further call starts after this time. A proposer cannot check its deadline until the calls return.
const MAX_DURATION: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Row {
    /// What was read, and rows as earlier calls have left them.
    known: RefCell<HashMap<Vec<u8>, Found>>,
    /// What the call at hand has read.
    read: RefCell<Vec<(Vec<u8>, Found)>>,
    read_bytes: Cell<usize>,
}

impl Row {
    pub fn read(&self, key: Vec<u8>, ask: impl FnOnce(&[u8]) -> Done<Found>) -> Done<Found> {
        let known = self.known.borrow().get(&key).cloned();
        let found = match known {
            Some(found) => found,
            None => {
                let found = ask(&key)?;
                self.known.borrow_mut().insert(key.clone(), found.clone());
                found
            }
        };
        self.read_bytes.set(self.read_bytes.get() + key.len() + found.as_ref().map_or(0, Vec::len));
        if self.read_bytes.get() > MAX_READ_BYTES {
            return Err(Stop::Refused);
        }
        self.read.borrow_mut().push((key, found.clone()));
        Ok(found)
    }

    /// Takes in what an output changes: rows, whose keys begin with `prefix`, and the state.
    fn follow(&self, output: &[u8], prefix: &[u8], state: &mut Vec<u8>) -> Done<()> {
        let mut reader = Reader::new(output);
        let (mut rows, mut new_state) = (Vec::new(), None);
        let fields = reader.argument(cbor::MAP)?;
        for _ in 0..reader.open(fields)? {
            match reader.text()? {
                "refuse" => return Ok(()), // it changes nothing
                "new_state" => new_state = Some(reader.bytes()?),
                "rows" => {
                    let count = reader.argument(cbor::MAP)?;
                    for _ in 0..reader.open(count)? {
                        let key = [prefix, reader.text()?.as_bytes()].concat();
                        let start = reader.at;
                        reader.skip()?;
                        let row = reader.since(start);
                        rows.push((key, (row != [NULL_BYTE]).then(|| row.to_vec())));
                    }
                    reader.close();
                }
                _ => reader.skip()?,
            }
        }
        self.known.borrow_mut().extend(rows);
        if let Some(new) = new_state {
            *state = new.to_vec();
        }
        Ok(())
    }
}

/// The state that a call was given, its output, the fuel that it used, and what it has read.
type Answer<'py> = (Bound<'py, PyBytes>, Bound<'py, PyBytes>, u64, Vec<(Bound<'py, PyBytes>, Option<Bound<'py, PyBytes>>)>);

/// Returns the answers to the first of these inputs, up to one that is no plain success, scans, or reads too much.
///
/// An input is what comes before the state and what comes behind it. `prefix` is how the keys of the module's rows begin.
#[pyfunction]
pub fn call_in_a_row<'py>(
    py: Python<'py>,
    engine: usize,
    linked: usize,
    call: ModuleCall,
    ticks: u64,
    prefix: &[u8],
    state: &[u8],
    inputs: Vec<(PyBackedBytes, PyBackedBytes)>,
) -> PyResult<Vec<Answer<'py>>> {
    let Some(wasmtime) = WASMTIME.get() else { return Ok(Vec::new()) };
    let made = py.detach(|| {
        let (row, mut state, mut made) = (Row::default(), state.to_vec(), Vec::new());
        let started = Instant::now();
        for (before, behind) in &inputs {
            if started.elapsed() > MAX_DURATION {
                break;
            }
            let mut input = before.to_vec();
            write_bytes(&mut input, &state);
            input.extend_from_slice(behind);
            let answer =
                wasmtime.make(engine as Pointer, linked as Pointer, &call, &input, Some(&row), &mut ticks.clone());
            match answer {
                Ok((output, fuel)) => {
                    let given = state.clone();
                    let followed = row.follow(&output, prefix, &mut state);
                    made.push((given, output, fuel, row.read.take()));
                    if followed.is_err() {
                        break;
                    }
                }
                Err(Stop::Refused) => break,
                Err(Stop::Raised(error)) => return Err(error),
            }
        }
        Ok(made)
    })?;
    let bytes = |data: Vec<u8>| PyBytes::new(py, &data);
    let answers = made.into_iter().map(|(given, output, fuel, read)| {
        let read = read.into_iter().map(|(key, found)| (bytes(key), found.map(bytes))).collect();
        (bytes(given), bytes(output), fuel, read)
    });
    Ok(answers.collect())
}
