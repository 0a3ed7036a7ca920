//! Speculative execution of module calls for consecutive actions, each on the state and rows left by the previous one.
//!
//! The calls read a private version of the state tree, so they never enter Python. The kernel uses a result only if,
//! when it reaches the action, the call would get the same module state and the same results for its reads and scans.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::calls::{ModuleCall, Pointer, WASMTIME};
use crate::cbor::{self, Abort, FastResult, Reader, NULL_BYTE};
use crate::edit::{edit, Change};
use crate::nodes::TreeNode;
use crate::reading::{self, ReadSet, Scan};
use crate::tree::{Node, Tree, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::writing::write_bytes;

/// The limit on the total size of all read sets, which stay in memory until the kernel reaches their actions.
const MAX_READ_BYTES: usize = 8 * 1024 * 1024;

/// The batch ends after a call that changes more rows, because no fuel pays for the rows of a discarded result.
const MAX_ROWS_PER_CALL: u64 = 32;

/// No further call starts after this time. A proposer cannot check its deadline until the calls return.
const MAX_DURATION: Duration = Duration::from_millis(100);

/// The world as the next call sees it.
#[derive(Default)]
pub struct Speculation {
    /// None if the module may not read the world.
    tree: Tree,
    module_state: Vec<u8>,
    /// The reads and scans of the current call.
    read_set: RefCell<ReadSet>,
    read_bytes: Cell<usize>,
}

impl Speculation {
    pub fn read(&self, key: Vec<u8>) -> FastResult<Option<Vec<u8>>> {
        let value = reading::read(self.root()?, &key);
        self.count_read(key.len() + value.map_or(0, <[u8]>::len))?;
        self.read_set.borrow_mut().reads.push((key, value.map(Vec::from)));
        Ok(value.map(Vec::from))
    }

    pub fn scan(&self, start: Vec<u8>, end: Vec<u8>, room: u32) -> FastResult<(Vec<u8>, u64)> {
        let (page, count) = reading::scan(self.root()?, &start, &end, room).ok_or(Abort::Fallback)?;
        self.count_read(start.len() + end.len() + page.len())?;
        self.read_set.borrow_mut().scans.push(Scan { start, end, room, page: page.clone() });
        Ok((page, count))
    }

    fn root(&self) -> FastResult<&Node> {
        self.tree.as_deref().ok_or(Abort::Fallback)
    }

    fn count_read(&self, bytes: usize) -> FastResult<()> {
        self.read_bytes.set(self.read_bytes.get() + bytes);
        if self.read_bytes.get() > MAX_READ_BYTES {
            Err(Abort::Fallback)
        } else {
            Ok(())
        }
    }

    /// Applies the module state and the rows in a call's output. `prefix` is the key prefix of the module's rows.
    fn apply_output(&mut self, output: &[u8], prefix: &[u8]) -> FastResult<()> {
        let mut reader = Reader::new(output);
        let (mut rows, mut new_state) = (BTreeMap::new(), None);
        let fields = reader.argument(cbor::MAP)?;
        for _ in 0..reader.open(fields)? {
            match reader.text()? {
                "refuse" => return Ok(()), // a refused action changes nothing
                "new_state" => new_state = Some(reader.bytes()?),
                "rows" => Self::parse_rows(&mut reader, prefix, &mut rows)?,
                _ => reader.skip()?,
            }
        }
        if let Some(root) = &self.tree {
            let changes: Vec<Change> = rows.iter().map(|(key, row)| (key.as_slice(), *row)).collect();
            self.tree = edit(Some(root), &changes);
        }
        if let Some(state) = new_state {
            self.module_state = state.to_vec();
        }
        Ok(())
    }

    /// Adds the rows of an output to `rows`. Falls back if there are too many, or if the tree cannot hold one of them.
    ///
    /// These checks are needed because the kernel has not validated the output yet.
    fn parse_rows<'a>(
        reader: &mut Reader<'a>,
        prefix: &[u8],
        rows: &mut BTreeMap<Vec<u8>, Option<&'a [u8]>>,
    ) -> FastResult<()> {
        let count = reader.argument(cbor::MAP)?;
        if count > MAX_ROWS_PER_CALL - rows.len() as u64 {
            return Err(Abort::Fallback);
        }
        for _ in 0..reader.open(count)? {
            let key = [prefix, reader.text()?.as_bytes()].concat();
            let start = reader.offset;
            reader.skip()?;
            let row = reader.since(start);
            if key.len() > MAX_KEY_BYTES || row.len() > MAX_VALUE_BYTES {
                return Err(Abort::Fallback);
            }
            rows.insert(key, (row != [NULL_BYTE]).then_some(row));
        }
        reader.close();
        Ok(())
    }
}

/// A call's input state, its output, the fuel that it used, and its read set unless that is empty.
type CallResult = (Vec<u8>, Vec<u8>, u64, Option<ReadSet>);

/// Runs a speculative batch, and returns the results up to the first call that fails or exceeds a limit above.
///
/// Each input is a pair of the bytes before and after the module's state. `prefix` is the key prefix of its rows.
#[pyfunction]
#[allow(clippy::too_many_arguments)] // they are those of the Python function
pub fn call_in_a_row(
    py: Python<'_>,
    engine: usize,
    linked: usize,
    call: ModuleCall,
    ticks: u64,
    root: Option<&TreeNode>,
    prefix: &[u8],
    state: &[u8],
    inputs: Vec<(PyBackedBytes, PyBackedBytes)>,
) -> PyResult<Vec<CallResult>> {
    let Some(wasmtime) = WASMTIME.get() else { return Ok(Vec::new()) };
    py.detach(|| {
        let tree = root.map(|root| root.0.clone());
        let mut world = Speculation { tree, module_state: state.to_vec(), ..Speculation::default() };
        let (mut results, started) = (Vec::new(), Instant::now());
        for (before, after) in &inputs {
            if started.elapsed() > MAX_DURATION {
                break;
            }
            let mut input = before.to_vec();
            write_bytes(&mut input, &world.module_state);
            input.extend_from_slice(after);
            let outcome =
                wasmtime.invoke(engine as Pointer, linked as Pointer, &call, &input, Some(&world), &mut ticks.clone());
            match outcome {
                Ok((output, fuel)) => {
                    let state = world.module_state.clone();
                    let read_set = Some(world.read_set.take()).filter(|set| set.reads.len() + set.scans.len() > 0);
                    let applied = world.apply_output(&output, prefix);
                    results.push((state, output, fuel, read_set));
                    if applied.is_err() {
                        break;
                    }
                }
                Err(Abort::Fallback) => break,
                Err(Abort::Raised(error)) => return Err(error),
            }
        }
        Ok(results)
    })
}
