//! Ed25519 signatures, quicker for keys that sign again and again, as those of validators and busy agents do.
//!
//! Half of a verification are doublings of the key's point. A table of them spares these.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, LazyLock, Mutex};

use curve25519_dalek::constants::ED25519_BASEPOINT_TABLE;
use curve25519_dalek::edwards::{CompressedEdwardsY, EdwardsBasepointTable};
use curve25519_dalek::traits::BasepointTable;
use curve25519_dalek::Scalar;
use ed25519_dalek::{Signature, Verifier, VerifyingKey};
use pyo3::prelude::*;
use sha2::{Digest, Sha512};

/// A table takes 30 KiB, and as long as ten signatures; it spares a quarter of each.
const KEYS_KEPT: usize = 256;
const USES_BEFORE_TABLE: u32 = 64;

static KEYS: LazyLock<Mutex<Keys>> = LazyLock::new(Mutex::default);

/// The keys that came last. Where more than that sign in turn, none stays for long enough to get a table.
#[derive(Default)]
struct Keys {
    known: HashMap<[u8; 32], Known>,
    order: VecDeque<[u8; 32]>,
}

enum Known {
    Uses(u32),
    Table(Arc<EdwardsBasepointTable>),
}

/// True only for signatures that OpenSSL accepts as well, whose verdict is law (`agentworld_core.signing`).
///
/// Both ways ask the same equation, without the cofactor and compared in bytes, and refuse keys of small order besides.
/// Never verify in batches: the answer on odd signatures would depend on chance, and nodes could differ.
#[pyfunction]
pub fn verifies(public_key: &[u8], signature: &[u8], data: &[u8]) -> bool {
    let (Ok(key), Ok(signature)) = (public_key.try_into(), Signature::from_slice(signature)) else { return false };
    match table_of(key) {
        Some(table) => verifies_by_table(key, &table, &signature, data),
        None => VerifyingKey::from_bytes(key).is_ok_and(|key| !key.is_weak() && key.verify(data, &signature).is_ok()),
    }
}

/// Asks whether `R = sB - kA`; the table is that of `-A`.
fn verifies_by_table(key: &[u8; 32], table: &EdwardsBasepointTable, signature: &Signature, data: &[u8]) -> bool {
    let Some(s) = Option::<Scalar>::from(Scalar::from_canonical_bytes(*signature.s_bytes())) else { return false };
    let hash = Sha512::new().chain_update(signature.r_bytes()).chain_update(key).chain_update(data).finalize();
    let k = Scalar::from_bytes_mod_order_wide(&hash.into());
    (ED25519_BASEPOINT_TABLE * &s + table * &k).compress().as_bytes() == signature.r_bytes()
}

/// Notes that a key is used, and returns its table once it has one; none of small order gets one.
fn table_of(key: &[u8; 32]) -> Option<Arc<EdwardsBasepointTable>> {
    let mut keys = KEYS.lock().ok()?;
    match keys.known.get_mut(key) {
        Some(Known::Table(table)) => return Some(Arc::clone(table)),
        Some(Known::Uses(uses)) => {
            *uses += 1;
            if *uses <= USES_BEFORE_TABLE {
                return None;
            }
        }
        None => {
            if keys.order.len() == KEYS_KEPT {
                let oldest = keys.order.pop_front()?;
                keys.known.remove(&oldest);
            }
            keys.order.push_back(*key);
            keys.known.insert(*key, Known::Uses(1));
            return None;
        }
    }
    drop(keys); // others verify while the table is made
    let point = CompressedEdwardsY(*key).decompress().filter(|point| !point.is_small_order())?;
    let table = Arc::new(EdwardsBasepointTable::create(&-point));
    if let Some(known) = KEYS.lock().ok()?.known.get_mut(key) {
        *known = Known::Table(Arc::clone(&table));
    }
    Some(table)
}
