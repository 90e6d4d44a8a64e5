#![no_main]
#![forbid(unsafe_code)]
//! Fuzz target for the extraction of index terms from JSON. See `gramme_index::fuzz::values`.

libfuzzer_sys::fuzz_target!(|input: &[u8]| gramme_index::fuzz::values(input));
