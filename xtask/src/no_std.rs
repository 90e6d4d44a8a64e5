//! Checks that the `no_std` crates do not depend on `std`.
//!
//! It checks a `no_std` library that depends on them and defines its own panic handler. If a crate pulls in
//! `std`, the duplicate panic handler is an error.

use std::fs;

use anyhow::Context;

use crate::run::{cargo, root};

const CRATES: [&str; 4] = ["base", "vclock", "ring", "merkle"];

const LIBRARY: &str = "\
#![no_std]
use core::alloc::{GlobalAlloc, Layout};
struct Nothing;
unsafe impl GlobalAlloc for Nothing {
    unsafe fn alloc(&self, _: Layout) -> *mut u8 { core::ptr::null_mut() }
    unsafe fn dealloc(&self, _: *mut u8, _: Layout) {}
}
#[global_allocator]
static ALLOCATOR: Nothing = Nothing;
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! { loop {} }
";

pub(crate) fn run() -> anyhow::Result<()> {
    let directory = root().join("target/no-std-proof");
    fs::create_dir_all(directory.join("src"))?;
    let mut manifest = "[package]\nname = \"no-std-proof\"\nversion = \"0.0.0\"\nedition = \"2024\"\n\n\
                        [lib]\ncrate-type = [\"staticlib\"]\n\n[profile.dev]\npanic = \"abort\"\n\n\
                        [workspace]\n\n[dependencies]\n"
        .to_owned();
    let mut library = LIBRARY.to_owned();
    for name in CRATES {
        manifest += &format!("gramme-{name} = {{ path = \"../../crates/{name}\" }}\n");
        library += &format!("pub use gramme_{name};\n");
    }
    fs::write(directory.join("Cargo.toml"), manifest)?;
    fs::write(directory.join("src/lib.rs"), library)?;
    // Use the workspace's versions.
    fs::copy(root().join("Cargo.lock"), directory.join("Cargo.lock"))?;
    let manifest = directory.join("Cargo.toml").display().to_string();
    let target = directory.join("target").display().to_string();
    cargo(&["check", "--quiet", "--manifest-path", &manifest, "--target-dir", &target])
        .context("a no_std crate pulls in std")
}
