//! The optional Rust extension of agent-world: fast paths for the codec, signatures, the state tree, module calls and
//! the fast mode.
//!
//! The extension never rejects an input. If it cannot accept one, the caller falls back to the Python implementation,
//! whose verdicts and errors are authoritative.

use pyo3::prelude::*;

mod actions;
mod call_cache;
mod calls;
mod cbor;
mod edit;
mod fast_paths;
mod floats;
mod instances;
mod memory_reset;
mod messages;
mod nodes;
mod overlay;
mod randomness;
mod reading;
mod records;
mod rows;
mod rules;
mod signatures;
mod signing;
mod spare_rows;
mod speculation;
mod texts;
mod tree;
mod writing;
mod written_pages;

/// The version of the interface to Python. Increment it with every change to a function that `agentworld_core.native`
/// calls, because that module uses the extension only if its own number is the same.
const INTERFACE: u32 = 13;

#[pymodule]
fn agentworld_native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("INTERFACE", INTERFACE)?;
    module.add_class::<messages::MessageCodec>()?;
    module.add_class::<records::RecordCodec>()?;
    module.add_function(wrap_pyfunction!(records::encode_records, module)?)?;
    module.add_class::<spare_rows::SpareRows>()?;
    module.add_class::<signing::SigningKey>()?;
    module.add_function(wrap_pyfunction!(messages::read_value, module)?)?;
    module.add_function(wrap_pyfunction!(writing::write_value, module)?)?;
    module.add_function(wrap_pyfunction!(actions::accept_actions, module)?)?;
    module.add_function(wrap_pyfunction!(calls::use_wasmtime, module)?)?;
    module.add_class::<calls::Slot>()?;
    module.add_class::<overlay::Overlay>()?;
    module.add_function(wrap_pyfunction!(speculation::call_in_a_row, module)?)?;
    module.add_function(wrap_pyfunction!(nodes::build_tree, module)?)?;
    module.add_function(wrap_pyfunction!(nodes::edit_tree, module)?)?;
    module.add_function(wrap_pyfunction!(fast_paths::create_subclass, module)?)?;
    module.add_function(wrap_pyfunction!(floats::accelerate_math, module)?)?;
    module.add_function(wrap_pyfunction!(floats::accelerate_power, module)?)?;
    module.add_function(wrap_pyfunction!(floats::accelerate_sum, module)?)?;
    module.add_function(wrap_pyfunction!(randomness::accelerate_draw, module)?)?;
    module.add_function(wrap_pyfunction!(rows::accelerate_changes, module)?)?;
    module.add_function(wrap_pyfunction!(rows::accelerate_load, module)?)?;
    module.add_function(wrap_pyfunction!(rows::accelerate_lookup, module)?)?;
    module.add_function(wrap_pyfunction!(signatures::key_cache_usage, module)?)?;
    module.add_function(wrap_pyfunction!(signatures::verifies, module)?)
}
