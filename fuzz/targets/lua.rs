#![no_main]
#![forbid(unsafe_code)]
//! Fuzz target for Lua scripts and the decoders of their libraries. See `gramme_lua::fuzz::script`.

libfuzzer_sys::fuzz_target!(|input: &[u8]| gramme_lua::fuzz::script(input));
