//! Validation of many signed actions at once, without the GIL. It makes the same checks as `check_envelope` in Python.

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::cbor::{self, Abort, FastResult, Reader};
use crate::signatures::{begin_check, finish_checks, PendingCheck};

/// The number of fields of an action. Its encoding is a list of the schema number followed by the fields.
const FIELD_COUNT: u64 = 10;
const SCHEMA_NUMBER: u64 = 1;
const EMPTY_TEXT: u8 = 0x60;
const EMPTY_BYTES: u8 = 0x40;

/// Returns true for each encoded action that is valid. False is not a verdict: Python must then check the action.
///
/// The codec must already have accepted the encodings, because the rules of the individual fields are not checked here.
#[pyfunction]
pub fn accept_actions(py: Python<'_>, encodings: Vec<PyBackedBytes>, world_id: &str, most_nonce: u64) -> Vec<bool> {
    py.detach(|| {
        let mut buffer = Vec::with_capacity(1024);
        let checks = encodings.iter().map(|data| check_action(data, world_id, most_nonce, &mut buffer).unwrap_or(None));
        finish_checks(&checks.collect::<Vec<_>>())
    })
}

/// Checks everything except the last step of the signature verification. Returns None if a check fails.
fn check_action(
    encoding: &[u8],
    world_id: &str,
    max_nonce: u64,
    buffer: &mut Vec<u8>,
) -> FastResult<Option<PendingCheck>> {
    let mut reader = Reader::new(encoding);
    if reader.argument(cbor::LIST)? != FIELD_COUNT + 1 || reader.argument(cbor::UNSIGNED)? != SCHEMA_NUMBER {
        return Err(Abort::Fallback);
    }
    let world = reader.text()?;
    let before_id = reader.offset;
    let action_id = reader.text()?;
    let after_id = reader.offset;
    let (_actor, _kind) = (reader.text()?, reader.text()?);
    let payload = reader.bytes()?;
    let payload_hash = reader.text()?;
    let nonce = reader.argument(cbor::UNSIGNED)?;
    let _timestamp = reader.head()?;
    let before_signature = reader.offset;
    let signature = reader.bytes()?;
    let after_signature = reader.offset;
    let key = reader.bytes()?;
    if !reader.is_at_end() || world != world_id || nonce > max_nonce || !is_content_id_of(payload_hash, payload) {
        return Ok(None);
    }
    // The action id is the hash of the action with an empty id and an empty signature.
    buffer.clear();
    buffer.extend_from_slice(&encoding[..before_id]);
    buffer.push(EMPTY_TEXT);
    buffer.extend_from_slice(&encoding[after_id..before_signature]);
    buffer.push(EMPTY_BYTES);
    buffer.extend_from_slice(&encoding[after_signature..]);
    if !is_content_id_of(action_id, buffer) {
        return Ok(None);
    }
    // The signature covers a domain prefix with the world id, followed by the action with an empty signature.
    buffer.clear();
    buffer.extend_from_slice(b"agentworld/v1/action/");
    buffer.extend_from_slice(world.as_bytes());
    buffer.push(0);
    buffer.extend_from_slice(&encoding[..before_signature]);
    buffer.push(EMPTY_BYTES);
    buffer.extend_from_slice(&encoding[after_signature..]);
    Ok(begin_check(key, signature, buffer))
}

fn is_content_id_of(text: &str, data: &[u8]) -> bool {
    blake3::hash(data).to_hex().as_str() == text
}
