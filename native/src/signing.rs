//! Ed25519 signing. A signature is deterministic (RFC 8032), so these are the same bytes as OpenSSL's.

use ed25519_dalek::hazmat::{raw_sign, ExpandedSecretKey};
use ed25519_dalek::VerifyingKey;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sha2::Sha512;

/// A private key, expanded once instead of for each signature. The public key is always derived from it.
#[pyclass(frozen)]
pub struct SigningKey {
    secret: ExpandedSecretKey,
    public: VerifyingKey,
}

#[pymethods]
impl SigningKey {
    #[new]
    fn new(seed: [u8; 32]) -> Self {
        let secret = ExpandedSecretKey::from(&seed);
        let public = VerifyingKey::from(&secret);
        Self { secret, public }
    }

    fn public_key<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, self.public.as_bytes())
    }

    fn sign<'py>(&self, py: Python<'py>, data: &[u8]) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &raw_sign::<Sha512>(&self.secret, data, &self.public).to_bytes())
    }
}
