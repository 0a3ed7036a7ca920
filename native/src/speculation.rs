//! Speculative execution of module calls for consecutive actions, each on the state and rows left by the previous one.
//!
//! The calls read a private copy of the state, so they never enter Python. The kernel uses a result only if,
//! when it reaches the action, the call would get the same module state and the same results for its reads and scans.

use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::calls::{ModuleCall, Slot, WorldAccess};
use crate::cbor::{self, Abort, FastResult, Reader, NULL_BYTE};
use crate::memory_reset::Reset;
use crate::overlay::Overlay;
use crate::reading::ReadSet;
use crate::tree::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::writing::write_bytes;

/// The limit on the total size of all read sets, which stay in memory until the kernel reaches their actions.
const MAX_READ_BYTES: usize = 8 * 1024 * 1024;

/// The run ends after a call that changes more rows, because no fuel pays for the rows of a discarded result.
const MAX_ROWS_PER_CALL: u64 = 32;

/// No further call starts after this time. A proposer cannot check its deadline until the calls return.
const MAX_DURATION: Duration = Duration::from_millis(100);

/// Copying this many of the block's changes for each call costs less than moving them into the tree.
const COPIED_CHANGES_PER_CALL: usize = 32;

/// A shorter run would save less by provisional resets than it costs to confirm them.
const MIN_CALLS_FOR_PROVISIONAL_RESETS: usize = 8;

/// The world as the next call sees it.
struct Prediction {
    /// None if the module may not read the world.
    world: Option<Overlay>,
    module_state: Vec<u8>,
}

impl Prediction {
    /// Applies the module state and the rows in a call's output. `prefix` is the key prefix of the module's rows.
    fn apply_output(&mut self, output: &[u8], prefix: &[u8]) -> FastResult<()> {
        let mut reader = Reader::new(output);
        let (mut rows, mut new_state) = (Vec::new(), None);
        let fields = reader.argument(cbor::MAP)?;
        for _ in 0..reader.open(fields)? {
            match reader.text()? {
                "refuse" => return Ok(()), // a refused action changes nothing
                "new_state" => new_state = Some(reader.bytes()?),
                "rows" => Self::parse_rows(&mut reader, prefix, &mut rows)?,
                _ => reader.skip()?,
            }
        }
        if let Some(world) = &mut self.world {
            rows.iter().for_each(|(key, row)| world.set(key, *row));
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
        rows: &mut Vec<(Vec<u8>, Option<&'a [u8]>)>,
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
            rows.push((key, (row != [NULL_BYTE]).then_some(row)));
        }
        reader.close();
        Ok(())
    }
}

/// The fields of Python's `SpeculativeResult`.
type CallResult = (Option<Vec<u8>>, Vec<u8>, u64, Option<ReadSet>);

/// Makes a run of calls, and returns the results up to the first call that fails or exceeds a limit above.
///
/// Each input is a pair of the bytes before and after the module's state. `prefix` is the key prefix of its rows.
#[pyfunction]
#[allow(clippy::too_many_arguments)] // they are those of the Python function
pub fn call_in_a_row(
    py: Python<'_>,
    slot: &mut Slot,
    call: ModuleCall,
    ticks: u64,
    world: Option<&mut Overlay>,
    prefix: &[u8],
    state: &[u8],
    inputs: Vec<(PyBackedBytes, PyBackedBytes)>,
) -> PyResult<Vec<CallResult>> {
    py.detach(|| {
        let world = world.map(|world| world.fork(COPIED_CHANGES_PER_CALL * inputs.len()));
        let mut prediction = Prediction { world, module_state: state.to_vec() };
        let (mut results, mut input, mut bytes_left, started) =
            (Vec::new(), Vec::new(), MAX_READ_BYTES, Instant::now());
        let is_long = inputs.len() >= MIN_CALLS_FOR_PROVISIONAL_RESETS;
        for (before, after) in &inputs {
            input.clear();
            input.extend_from_slice(before);
            write_bytes(&mut input, &prediction.module_state);
            input.extend_from_slice(after);
            let mut read_set = ReadSet::new(bytes_left);
            let mut access = WorldAccess::new(&call, prediction.world.as_mut(), Some(&mut read_set));
            let reset = if is_long && !results.is_empty() { Reset::Provisional } else { Reset::Complete };
            let (output, fuel) = match slot.invoke(&mut access, &input, &mut ticks.clone(), reset) {
                Ok(outcome) => outcome,
                Err(Abort::Fallback) => break,
                Err(Abort::Raised(error)) => return Err(error),
            };
            bytes_left = read_set.bytes_left;
            let state = prediction.module_state.clone();
            let applied = prediction.apply_output(&output, prefix);
            results.push((Some(state), output, fuel, (!read_set.is_empty()).then_some(read_set)));
            if applied.is_err() || started.elapsed() > MAX_DURATION {
                break;
            }
        }
        if is_long && !slot.confirm_resets() {
            // The caller still needs these results, to charge their fuel to the block's limit on speculation.
            results.iter_mut().skip(1).for_each(|(state, ..)| *state = None);
        }
        Ok(results)
    })
}
