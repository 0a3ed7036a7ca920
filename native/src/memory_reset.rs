//! Gives the memory of a used instance its initial content back.
//!
//! A call changes few pages, and comparing all of them takes half as long as a typical call. The kernel knows which
//! pages have been written, but asking it after each call is slower still: on many CPUs, a system call also clears the
//! branch predictor. So a run of calls makes *provisional* resets, which restore only the pages that earlier calls have
//! written. Its results count if the kernel confirms afterwards that no other page was written.

use std::ops::Range;

use crate::written_pages::WrittenPages;

/// Starting to track the pages costs about as much as ten resets, so a short-lived instance does without it.
const RESETS_BEFORE_TRACKING: u64 = 64;
/// Resets are provisional only after this many calls have written no new page. That bounds the share of wasted runs.
const RESETS_BEFORE_TRUST: u64 = 256;

static ZEROS: [u8; 2048] = [0; 2048];

/// The initial content of a memory, in blocks. Most are zeros.
pub struct Image {
    pub size: usize,
    /// None for a block of zeros.
    blocks: Vec<Option<Box<[u8]>>>,
}

impl Image {
    pub fn of(memory: &[u8]) -> Self {
        let blocks = memory.chunks(ZEROS.len()).map(|block| (block != ZEROS).then(|| block.into()));
        Image { size: memory.len(), blocks: blocks.collect() }
    }

    /// Restores whole blocks of a memory. Comparing a block is faster than copying it.
    fn restore(&self, memory: &mut [u8], range: Range<usize>) {
        let initial_blocks = &self.blocks[range.start / ZEROS.len()..];
        for (block, initial) in memory[range].chunks_mut(ZEROS.len()).zip(initial_blocks) {
            let initial = initial.as_deref().unwrap_or(&ZEROS);
            if block != initial {
                block.copy_from_slice(initial);
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub enum Reset {
    Complete,
    /// The call's result must not be used before `confirm` has returned true.
    Provisional,
}

/// Resets the memory of one instance, again and again.
#[derive(Default)]
pub struct MemoryReset {
    count: u64,
    written: Option<WrittenPages>,
    /// The value of `count` when the kernel last reported a new page, and when it last reported at all.
    last_new_page: u64,
    last_report: u64,
    pub is_unconfirmed: bool,
}

impl MemoryReset {
    /// Makes a memory equal to an image of its size.
    ///
    /// # Safety
    ///
    /// The memory must be a private mapping, and the same in every call.
    pub unsafe fn reset(&mut self, memory: &mut [u8], image: &Image, reset: Reset) {
        self.count += 1;
        if self.count == RESETS_BEFORE_TRACKING {
            // SAFETY: see above. The whole content is restored below, because there has been no report yet.
            self.written = unsafe { WrittenPages::discard_and_track(memory) };
        }
        let is_trusted = self.last_report - self.last_new_page >= RESETS_BEFORE_TRUST;
        match &self.written {
            Some(written) if reset == Reset::Provisional && is_trusted => {
                self.is_unconfirmed = true;
                written.pages().for_each(|page| image.restore(memory, page));
            }
            _ => image.restore(memory, 0..image.size),
        }
    }

    /// Asks the kernel for the written pages, and returns whether the resets since the last time have missed none.
    pub fn confirm(&mut self) -> bool {
        let was_provisional = std::mem::take(&mut self.is_unconfirmed);
        let Some(written) = &mut self.written else { return true };
        let has_new_pages = written.update();
        if has_new_pages.is_none() {
            self.written = None;
        }
        self.last_report = self.count;
        if has_new_pages == Some(false) {
            return true;
        }
        self.last_new_page = self.count;
        !was_provisional
    }
}
