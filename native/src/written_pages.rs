//! Asks Linux which pages of a private mapping have been written.
//!
//! The first write gives the process its own copy of a page, and `/proc/self/pagemap` lists those copies. It therefore
//! makes no difference whether a module, wasmtime or the host has written, and the module's code stays as it is.

use std::fs::File;
use std::ops::Range;

/// The size and the flags of a page's entry, from the kernel's `Documentation/admin-guide/mm/pagemap.rst`.
const ENTRY_BYTES: usize = 8;
const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
const OF_FILE: u64 = 1 << 61;

pub struct WrittenPages {
    page_map: File,
    /// After a fork, the open file still describes the parent.
    process_id: u32,
    page_bytes: usize,
    first_page: usize,
    /// A page stays marked. So does one of zeros that was only read, because the kernel does not tell those apart.
    is_written: Vec<bool>,
}

impl WrittenPages {
    /// Leaves a memory with undefined content, and tracks all writes from then on.
    ///
    /// Returns None if this system cannot tell written pages from others.
    ///
    /// # Safety
    ///
    /// The memory must be a private mapping.
    pub unsafe fn discard_and_track(memory: &mut [u8]) -> Option<Self> {
        let (page_bytes, address) = (system::page_bytes()?, memory.as_ptr() as usize);
        if !address.is_multiple_of(page_bytes) || !memory.len().is_multiple_of(page_bytes) {
            return None;
        }
        let mut written = WrittenPages {
            page_map: File::open("/proc/self/pagemap").ok()?,
            process_id: std::process::id(),
            page_bytes,
            first_page: address / page_bytes,
            is_written: vec![false; memory.len() / page_bytes],
        };
        // An emulator may report on other addresses, or on none. So a first write must mark exactly its own page.
        let last_page = memory.len().checked_sub(page_bytes)?..memory.len();
        // SAFETY: see above. The byte belongs to the memory.
        unsafe {
            system::discard(memory)?;
            (&raw mut memory[last_page.start]).write_volatile(1);
        }
        (written.update()? && written.pages().eq([last_page])).then_some(written)
    }

    /// Marks the pages that have been written by now, and returns whether one is new. Returns None if that is unknown.
    pub fn update(&mut self) -> Option<bool> {
        if self.process_id != std::process::id() {
            return None;
        }
        let (mut entries, mut has_new_pages) = (vec![[0; ENTRY_BYTES]; self.is_written.len()], false);
        system::read_at(&self.page_map, entries.as_flattened_mut(), self.first_page * ENTRY_BYTES)?;
        for (is_written, flags) in self.is_written.iter_mut().zip(entries.into_iter().map(u64::from_ne_bytes)) {
            if !*is_written && (flags & SWAPPED != 0 || flags & (PRESENT | OF_FILE) == PRESENT) {
                (*is_written, has_new_pages) = (true, true);
            }
        }
        Some(has_new_pages)
    }

    /// Returns the bytes of each marked page, as a range of the memory.
    pub fn pages(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        let marked = self.is_written.iter().enumerate().filter(|(_, is_written)| **is_written);
        marked.map(|(page, _)| page * self.page_bytes..(page + 1) * self.page_bytes)
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    pub fn page_bytes() -> Option<usize> {
        // SAFETY: this only reads a constant.
        unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.try_into().ok()
    }

    pub fn read_at(file: &File, buffer: &mut [u8], offset: usize) -> Option<()> {
        file.read_exact_at(buffer, offset as u64).ok()
    }

    /// Frees the process's copies of some pages, which then have the content of the mapped file again, or zeros.
    pub unsafe fn discard(pages: &mut [u8]) -> Option<()> {
        // SAFETY: the caller owns these pages, and expects their content to change.
        (unsafe { libc::madvise(pages.as_mut_ptr().cast(), pages.len(), libc::MADV_DONTNEED) } == 0).then_some(())
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub fn page_bytes() -> Option<usize> {
        None
    }

    pub fn read_at(_file: &std::fs::File, _buffer: &mut [u8], _offset: usize) -> Option<()> {
        None
    }

    pub unsafe fn discard(_pages: &mut [u8]) -> Option<()> {
        None
    }
}
