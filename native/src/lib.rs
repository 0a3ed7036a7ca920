//! The quick way of agent-world's codec, of its check of actions and of the calls of its modules.
//!
//! It only ever accepts. Whatever it does not take goes through the Python code, whose verdicts and errors are law.

use pyo3::prelude::*;

mod actions;
mod calls;
mod cbor;
mod edit;
mod messages;
mod nodes;
mod reading;
mod speculation;
mod rules;
mod signatures;
mod tree;
mod writing;

/// Grows with every change of what `agentworld_core.native` calls; that uses only the form it was written for.
const INTERFACE: u32 = 7;

#[pymodule]
fn agentworld_native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("INTERFACE", INTERFACE)?;
    module.add_class::<messages::MessageCodec>()?;
    module.add_function(wrap_pyfunction!(messages::read_value, module)?)?;
    module.add_function(wrap_pyfunction!(writing::write_value, module)?)?;
    module.add_function(wrap_pyfunction!(actions::accept_actions, module)?)?;
    module.add_function(wrap_pyfunction!(calls::use_wasmtime, module)?)?;
    module.add_function(wrap_pyfunction!(calls::call_module, module)?)?;
    module.add_function(wrap_pyfunction!(speculation::call_in_a_row, module)?)?;
    module.add_function(wrap_pyfunction!(nodes::build_tree, module)?)?;
    module.add_function(wrap_pyfunction!(nodes::edit_tree, module)?)?;
    module.add_function(wrap_pyfunction!(signatures::key_cache_usage, module)?)?;
    module.add_function(wrap_pyfunction!(signatures::verifies, module)?)
}
