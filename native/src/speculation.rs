//! Speculative calls of a module for consecutive actions, each on the state and the rows that the earlier ones leave.
//!
//! The calls read a private version of the state tree, so they never enter Python. The kernel uses a result only if, at
//! the action's turn, the call would get the same state and the same answers to its reads and scans.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::calls::{ModuleCall, Pointer, WASMTIME};
use crate::cbor::{self, FastResult, Reader, Abort, NULL_BYTE};
use crate::edit::{edit, Change};
use crate::nodes::TreeNode;
use crate::reading::{self, ReadSet, Scan};
use crate::tree::{Node, Tree, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::writing::write_bytes;

/// The most that the calls may read in total, because it is kept until their turn.
const MAX_READ_BYTES: usize = 8 * 1024 * 1024;

/// No further call follows one that changes more rows, because no fuel pays for the rows of a discarded result.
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
        if self.read_bytes.get() > MAX_READ_BYTES { Err(Abort::Fallback) } else { Ok(()) }
    }

    /// Applies the changes of an output: the module's state, and its rows, whose keys begin with `prefix`.
    fn apply_output(&mut self, output: &[u8], prefix: &[u8]) -> FastResult<()> {
        let mut reader = Reader::new(output);
        let (mut rows, mut new_state) = (BTreeMap::new(), None);
        let fields = reader.argument(cbor::MAP)?;
        for _ in 0..reader.open(fields)? {
            match reader.text()? {
                "refuse" => return Ok(()), // it changes nothing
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

    /// Refuses rows that the tree cannot hold. The kernel has not checked the output yet.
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

/// The state that a call was given, its output, the fuel that it used, and its reads and scans if it made any.
type CallResult = (Vec<u8>, Vec<u8>, u64, Option<ReadSet>);

/// Returns the answers to the first of these inputs. It stops at a call that fails, or at one of the limits above.
///
/// An input is the part before the module's state and the part after it. `prefix` starts the keys of the module's rows.
#[pyfunction]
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
            match wasmtime.invoke(engine as Pointer, linked as Pointer, &call, &input, Some(&world), &mut ticks.clone()) {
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
