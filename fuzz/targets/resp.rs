#![no_main]
#![forbid(unsafe_code)]
//! Fuzz target for Redis protocol requests. See `gramme_resp::fuzz::requests`.

libfuzzer_sys::fuzz_target!(|input: &[u8]| gramme_resp::fuzz::requests(input));
