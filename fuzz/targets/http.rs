#![no_main]
#![forbid(unsafe_code)]
//! Fuzz target for HTTP requests. See `gramme_http::fuzz::request`.

libfuzzer_sys::fuzz_target!(|input: &[u8]| gramme_http::fuzz::request(input));
