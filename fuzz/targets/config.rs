#![no_main]
#![forbid(unsafe_code)]
//! Fuzz target for configuration files. See `gramme_config::fuzz::files`.

libfuzzer_sys::fuzz_target!(|input: &[u8]| gramme_config::fuzz::files(input));
