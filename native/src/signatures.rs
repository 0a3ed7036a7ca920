//! Ed25519 verification that is faster for keys that sign more than once.
//!
//! A signature (R, s) is valid if the encoding of `sB - kA` equals R. Most of the work is 253 point doublings. With
//! `2^128 A` from a cache, the challenge k splits into two halves that need only 128. Encoding a point needs a field
//! inversion, which a group of signatures can share. Neither step changes the equation.
//!
//! This is not batch verification, which multiplies by the cofactor and uses random weights. Nodes could then disagree
//! about a crafted signature.

use std::collections::{HashMap, VecDeque};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use curve25519_dalek::edwards::{CompressedEdwardsY, EdwardsPoint};
use curve25519_dalek::scalar::HalfWidthScalar;
use curve25519_dalek::Scalar;
use pyo3::prelude::*;
use sha2::{Digest, Sha512};

/// Any client can add keys, even with invalid signatures. A full cache takes about 7 MiB.
const MAX_CACHED_KEYS: usize = 16_384;

static KEY_CACHE: LazyLock<Mutex<KeyCache>> = LazyLock::new(Mutex::default);

/// `-A` and `-2^128 A` for a public key A.
#[derive(Clone, Copy)]
struct KeyPoints {
    low: EdwardsPoint,
    high: EdwardsPoint,
}

/// The points of recently seen keys, by their encoding. The oldest entry is evicted first.
#[derive(Default)]
struct KeyCache {
    points: HashMap<[u8; 32], Box<KeyPoints>>,
    insertion_order: VecDeque<[u8; 32]>,
}

impl KeyCache {
    fn lock() -> MutexGuard<'static, KeyCache> {
        // An entry depends only on its key, so the cache stays usable after a panic in another thread.
        KEY_CACHE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&mut self, key: [u8; 32], points: KeyPoints) {
        if self.points.insert(key, Box::new(points)).is_some() {
            return; // another thread has added the same key
        }
        if self.insertion_order.len() == MAX_CACHED_KEYS {
            if let Some(oldest) = self.insertion_order.pop_front() {
                self.points.remove(&oldest);
            }
        }
        self.insertion_order.push_back(key);
    }
}

/// A verification without its last step: the signature is valid if `computed` encodes to `expected`.
#[derive(Clone, Copy)]
pub struct PendingCheck {
    computed: EdwardsPoint,
    expected: [u8; 32],
}

/// Returns true only for signatures that OpenSSL accepts too. OpenSSL is authoritative (`agentworld_core.signing`).
///
/// The verdicts are equal, except that this function refuses all keys of small order.
#[pyfunction]
pub fn verifies(public_key: &[u8], signature: &[u8], data: &[u8]) -> bool {
    begin_check(public_key, signature, data).is_some_and(|check| check.computed.compress().0 == check.expected)
}

/// Returns the number of keys in the cache, and its limit.
#[pyfunction]
pub fn key_cache_usage() -> (usize, usize) {
    (KeyCache::lock().points.len(), MAX_CACHED_KEYS)
}

/// Computes `sB - kA`. Returns None for a malformed key or signature, and for a key of small order.
pub fn begin_check(public_key: &[u8], signature: &[u8], data: &[u8]) -> Option<PendingCheck> {
    let (r, s) = signature.split_first_chunk::<32>()?;
    let s = Option::<Scalar>::from(Scalar::from_canonical_bytes(s.try_into().ok()?))?;
    let key = key_points(public_key.try_into().ok()?)?;
    let hash = Sha512::new().chain_update(r).chain_update(public_key).chain_update(data).finalize();
    // The halves add up to k as an integer, not only modulo the group order. The result is therefore also exact for
    // a key with a component of small order.
    let k = Scalar::from_bytes_mod_order_wide(&hash.into()).to_bytes();
    let k_low = HalfWidthScalar::from_bytes(*k.first_chunk()?);
    let k_high = HalfWidthScalar::from_bytes(*k.last_chunk()?);
    let computed = EdwardsPoint::vartime_triple_scalar_mul_basepoint(&k_low, &key.low, &k_high, &key.high, &s);
    Some(PendingCheck { computed, expected: *r })
}

/// Returns the verdict of each check, and false for each None. All checks share one field inversion.
pub fn finish_checks(checks: &[Option<PendingCheck>]) -> Vec<bool> {
    let points: Vec<_> = checks.iter().map(|check| check.map(|check| check.computed).unwrap_or_default()).collect();
    let encodings = EdwardsPoint::compress_batch_alloc(&points);
    checks.iter().zip(encodings).map(|(check, point)| check.is_some_and(|check| point.0 == check.expected)).collect()
}

/// Returns the cached points of a public key, computing them if needed. Returns None for an invalid or small-order key.
fn key_points(key: &[u8; 32]) -> Option<KeyPoints> {
    if let Some(points) = KeyCache::lock().points.get(key) {
        return Some(**points);
    }
    let low = -CompressedEdwardsY(*key).decompress().filter(|point| !point.is_small_order())?;
    let two_to_the_128 = Scalar::from(u128::MAX) + Scalar::ONE;
    let high = EdwardsPoint::vartime_double_scalar_mul_basepoint(&two_to_the_128, &low, &Scalar::ZERO);
    let points = KeyPoints { low, high };
    KeyCache::lock().insert(*key, points);
    Some(points)
}
