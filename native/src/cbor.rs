//! A streaming reader and writer for deterministic CBOR, as defined in RFC 8949 section 4.2.1.

/// The reason why a fast path ended without a result.
pub enum Abort {
    /// The input is invalid or unsupported. The caller must repeat the work in Python, which reports any error.
    Fallback,
    /// A call into Python raised this exception.
    Raised(pyo3::PyErr),
}

impl From<pyo3::PyErr> for Abort {
    fn from(error: pyo3::PyErr) -> Self {
        Abort::Raised(error)
    }
}

pub type FastResult<T> = Result<T, Abort>;

pub const UNSIGNED: u8 = 0;
pub const NEGATIVE: u8 = 1;
pub const BYTES: u8 = 2;
pub const TEXT: u8 = 3;
pub const LIST: u8 = 4;
pub const MAP: u8 = 5;
pub const SIMPLE: u8 = 7;

pub const FALSE: u64 = 20;
pub const TRUE: u64 = 21;
pub const NULL: u64 = 22;
pub const NULL_BYTE: u8 = 0xf6;
pub const FLOAT_BYTE: u8 = 0xfb;

/// The maximum nesting depth of lists and maps. Python's limit is slightly higher.
const MAX_NESTING: usize = 20;

/// Writes the major type and argument of an item in their shortest form.
#[inline]
pub fn write_head(out: &mut Vec<u8>, major: u8, argument: u64) {
    let major = major << 5;
    match argument {
        0..=23 => out.push(major | argument as u8),
        24..=0xff => out.extend([major | 24, argument as u8]),
        0x100..=0xffff => {
            out.push(major | 25);
            out.extend((argument as u16).to_be_bytes());
        }
        0x1_0000..=0xffff_ffff => {
            out.push(major | 26);
            out.extend((argument as u32).to_be_bytes());
        }
        _ => {
            out.push(major | 27);
            out.extend(argument.to_be_bytes());
        }
    }
}

/// Writes a float in its only encoding, which has eight bytes. Falls back for NaN and infinity.
#[inline]
pub fn write_float(out: &mut Vec<u8>, number: f64) -> FastResult<()> {
    if !number.is_finite() {
        return Err(Abort::Fallback);
    }
    out.push(FLOAT_BYTE);
    out.extend((number + 0.0).to_be_bytes()); // the sum turns -0.0 into 0.0
    Ok(())
}

/// A cursor over encoded data. It accepts only the shortest encoding of each head, and limits the use of containers.
pub struct Reader<'a> {
    data: &'a [u8],
    pub offset: usize,
    depth: usize,
    containers_left: usize,
}

impl<'a> Reader<'a> {
    pub fn new(data: &'a [u8]) -> Self {
        // Allow as many lists and maps as `codec.check_density` does. Each can take one byte encoded and eighty in
        // memory, so a small message could otherwise use a lot of memory.
        Reader { data, offset: 0, depth: 0, containers_left: data.len() / 8 + 1023 }
    }

    pub fn is_at_end(&self) -> bool {
        self.offset == self.data.len()
    }

    pub fn peek(&self) -> Option<u8> {
        self.data.get(self.offset).copied()
    }

    /// Returns the bytes between `start` and the current offset.
    pub fn since(&self, start: usize) -> &'a [u8] {
        &self.data[start..self.offset]
    }

    /// Reads the major type and the argument of the next item. Falls back unless they are in their shortest form.
    #[inline]
    pub fn head(&mut self) -> FastResult<(u8, u64)> {
        let first = self.peek().ok_or(Abort::Fallback)?;
        self.offset += 1;
        let (major, info) = (first >> 5, first & 31);
        if info < 24 {
            return Ok((major, info.into()));
        }
        if info > 27 || major == SIMPLE {
            return Err(Abort::Fallback); // indefinite lengths, floats and unused simple values
        }
        let width = 1 << (info - 24);
        let value = self.take(width)?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let minimum = if width == 1 { 24 } else { 1 << (width * 4) };
        if value < minimum {
            Err(Abort::Fallback)
        } else {
            Ok((major, value))
        }
    }

    /// Reads the next item, whose first byte must be `FLOAT_BYTE`. Falls back for NaN, infinity and -0.0.
    #[inline]
    pub fn float(&mut self) -> FastResult<f64> {
        let bytes = self.take(9)?[1..].try_into().map_err(|_| Abort::Fallback)?;
        let number = f64::from_be_bytes(bytes);
        if number.is_finite() && number.to_bits() != (-0.0f64).to_bits() {
            Ok(number)
        } else {
            Err(Abort::Fallback)
        }
    }

    fn take(&mut self, length: usize) -> FastResult<&'a [u8]> {
        let end = self.offset.checked_add(length).ok_or(Abort::Fallback)?;
        let bytes = self.data.get(self.offset..end).ok_or(Abort::Fallback)?;
        self.offset = end;
        Ok(bytes)
    }

    /// Reads the head of the next item, which must have the `expected` major type, and returns its argument.
    #[inline]
    pub fn argument(&mut self, expected: u8) -> FastResult<u64> {
        match self.head()? {
            (major, argument) if major == expected => Ok(argument),
            _ => Err(Abort::Fallback),
        }
    }

    /// Reads the content of a byte string or text whose head announced this length.
    #[inline]
    pub fn content(&mut self, length: u64) -> FastResult<&'a [u8]> {
        self.take(usize::try_from(length).map_err(|_| Abort::Fallback)?)
    }

    #[inline]
    pub fn text_content(&mut self, length: u64) -> FastResult<&'a str> {
        std::str::from_utf8(self.content(length)?).map_err(|_| Abort::Fallback)
    }

    #[inline]
    pub fn bytes(&mut self) -> FastResult<&'a [u8]> {
        let length = self.argument(BYTES)?;
        self.content(length)
    }

    #[inline]
    pub fn text(&mut self) -> FastResult<&'a str> {
        let length = self.argument(TEXT)?;
        self.text_content(length)
    }

    /// Skips the next item, including all items nested in it.
    pub fn skip(&mut self) -> FastResult<()> {
        if self.peek() == Some(FLOAT_BYTE) {
            return self.float().map(drop);
        }
        let count = match self.head()? {
            (BYTES | TEXT, length) => return self.content(length).map(drop),
            (LIST, count) => self.open(count)?,
            (MAP, count) => 2 * self.open(count)?,
            _ => return Ok(()),
        };
        for _ in 0..count {
            self.skip()?;
        }
        self.close();
        Ok(())
    }

    /// Enters a list or map whose head announced `count` items, and returns the count. `close` leaves it.
    ///
    /// Falls back if the nesting is too deep, there are too many containers, or the data is too short for the count.
    #[inline]
    pub fn open(&mut self, count: u64) -> FastResult<usize> {
        if self.depth == MAX_NESTING || self.containers_left == 0 || count > (self.data.len() - self.offset) as u64 {
            return Err(Abort::Fallback);
        }
        self.depth += 1;
        self.containers_left -= 1;
        Ok(count as usize)
    }

    #[inline]
    pub fn close(&mut self) {
        self.depth -= 1;
    }
}
