//! Validation rules for message fields. Each mirrors the Python `Rule` of the codec that has the same `native` name.

/// The constraints on one field: an optional length limit, and at most one other check.
#[derive(Default)]
pub struct Rules {
    max_len: Option<usize>,
    check: Option<Check>,
}

#[derive(Clone, Copy)]
enum Check {
    Unsigned,
    Signed,
    Id,
    Hash,
    HashOrEmpty,
    KeyId,
    Kind,
    PublicKey,
    Signature,
}

impl Rules {
    /// Parses the names of a field's rules. Returns None for an unknown rule, or for more than one check.
    pub fn from_names(names: &[String]) -> Option<Rules> {
        let mut rules = Rules::default();
        for name in names {
            if let Some(limit) = name.strip_prefix("up to ") {
                let limit = limit.parse().ok()?;
                rules.max_len = Some(rules.max_len.map_or(limit, |previous| previous.min(limit)));
                continue;
            }
            let check = match name.as_str() {
                "u64" => Check::Unsigned,
                "i64" => Check::Signed,
                "id" => Check::Id,
                "hash" => Check::Hash,
                "hash or empty" => Check::HashOrEmpty,
                "key id" => Check::KeyId,
                "kind" => Check::Kind,
                "public key" => Check::PublicKey,
                "signature" => Check::Signature,
                _ => return None,
            };
            if rules.check.replace(check).is_some() {
                return None;
            }
        }
        Some(rules)
    }

    pub fn allow_items(&self, count: usize) -> bool {
        self.check.is_none() && self.max_len.is_none_or(|max_len| count <= max_len)
    }

    pub fn allow_unsigned(&self, value: u64) -> bool {
        match self.check {
            None | Some(Check::Unsigned) => self.max_len.is_none(),
            Some(Check::Signed) => self.max_len.is_none() && value <= i64::MAX as u64,
            _ => false,
        }
    }

    pub fn allow_negative(&self) -> bool {
        self.max_len.is_none() && matches!(self.check, None | Some(Check::Signed))
    }

    pub fn allow_bytes(&self, bytes: &[u8]) -> bool {
        self.max_len.is_none_or(|max_len| bytes.len() <= max_len)
            && match self.check {
                None => true,
                Some(Check::PublicKey) => bytes.len() == 32,
                Some(Check::Signature) => bytes.len() == 64 || bytes.is_empty(),
                _ => false,
            }
    }

    pub fn allow_text(&self, text: &str) -> bool {
        // The limit counts characters. Text has no more characters than bytes, so short text need not be counted.
        self.max_len.is_none_or(|max_len| text.len() <= max_len || text.chars().count() <= max_len)
            && match self.check {
                None => true,
                Some(Check::Id) => is_id(text.as_bytes()),
                Some(Check::Hash) => is_hex(text, 64),
                Some(Check::HashOrEmpty) => text.is_empty() || is_hex(text, 64),
                Some(Check::KeyId) => is_hex(text, 32),
                Some(Check::Kind) => is_kind(text),
                _ => false,
            }
    }
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns whether the text matches `ids.ID_PATTERN`.
fn is_id(text: &[u8]) -> bool {
    let is_alphanumeric = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9');
    text.len() <= 63
        && text.first().is_some_and(is_alphanumeric)
        && text.last().is_some_and(is_alphanumeric)
        && text.iter().all(|byte| is_alphanumeric(byte) || *byte == b'-')
}

/// Returns whether the text is an action kind as in `ids.is_kind`: up to four words separated by dots, of which the
/// first has no underscore.
fn is_kind(text: &str) -> bool {
    text.len() <= 64
        && text.split('.').count() <= 4
        && text.split('.').enumerate().all(|(index, word)| {
            word.starts_with(|first: char| first.is_ascii_lowercase())
                && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9') || (index > 0 && byte == b'_'))
        })
}
