//! The checks for every parser: it does not panic, and its memory is bounded.

use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// The memory that a parser may take for each byte of input. The wire format allows a decoder 160
/// bytes, and the checks hold two values and their encodings.
const MEMORY_PER_INPUT_BYTE: usize = 400;

/// One kind of input, with its checks.
pub(crate) struct Parser {
    pub(crate) name: &'static str,
    /// Panics at a finding. Returns none if the product has rejected the input.
    pub(crate) check: fn(&[u8]) -> Option<()>,
    /// Valid inputs. Most come from the product's encoders, so they follow a change of a format.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
    /// The memory that all threads together may take for even the shortest input.
    pub(crate) fixed_bytes: usize,
}

impl Parser {
    pub(crate) fn run(&self, input: &[u8]) -> Option<()> {
        MEMORY.reset_peak_usage();
        let before = MEMORY.current_usage();
        let accepted = (self.check)(input);
        let taken = MEMORY.peak_usage().saturating_sub(before);

        assert!(
            taken <= self.fixed_bytes + MEMORY_PER_INPUT_BYTE * input.len(),
            "{}: {taken} bytes of memory for an input of {}",
            self.name,
            input.len()
        );
        accepted
    }

    /// Panics if few of the seeds are accepted. Then the fuzzer would be stuck at an early
    /// check, such as a checksum that is no longer repaired correctly.
    #[cfg(not(fuzzing))]
    pub(crate) fn check_seeds(&self) {
        let seeds = (self.seeds)();
        let accepted = seeds.iter().filter_map(|seed| self.run(seed)).count();

        println!(
            "   {}: {accepted} of {} seeds are accepted",
            self.name,
            seeds.len()
        );
        assert!(
            3 * accepted > seeds.len(),
            "too few; adapt the target to the product"
        );
    }
}
