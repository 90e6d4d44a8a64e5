//! Checks that users of a stable crate can name every type in its public signatures.
//!
//! The `unnameable_types` lint covers a crate's own types. For foreign types, the crate must re-export each
//! dependency that its signatures mention. The `unreachable_pub` lint guarantees that every item marked `pub`
//! is part of the public API.

use std::collections::BTreeSet;
use std::fs;

use anyhow::ensure;

use crate::layers::{STABLE, dependencies};
use crate::run::{output, root};

pub(crate) fn run() -> anyhow::Result<()> {
    let mut errors = BTreeSet::new();
    for path in output("git", &["ls-files", "crates/*/src/*.rs"])?.lines() {
        let name = path.split('/').nth(1).unwrap_or_default();
        if !STABLE.contains(&name) {
            continue;
        }
        let lib = format!("crates/{name}/src/lib.rs");
        let Ok(text) = fs::read_to_string(root().join(path)) else { continue };
        let exports = fs::read_to_string(root().join(&lib))?;
        let public = public_text(&text);
        let module = path.rsplit('/').next().unwrap_or_default().trim_end_matches(".rs");
        if exports.contains(&format!("#[doc(hidden)]\npub mod {module};")) {
            continue;
        }
        for dependency in dependencies(name)?.iter().map(|name| name.replace('-', "_")) {
            let import = format!("\nuse {dependency}::");
            let export = format!("pub use {dependency};");
            let imported = text.split(&import).skip(1).filter_map(|rest| rest.split(';').next());
            let mut names = imported.flat_map(|list| list.split(',')).filter_map(|path| words(path).last());
            let is_named = |name: &str| match name.starts_with(char::is_uppercase) {
                true => words(&public).any(|word| word == name),
                false => {
                    public.split("::").filter_map(|before| words(before).last()).any(|word| word == name)
                }
            };
            if (is_named(&dependency) || names.any(is_named)) && !exports.contains(&export) {
                errors.insert(format!("\n  {lib} lacks `{export}`"));
            }
        }
    }
    ensure!(errors.is_empty(), "types in public signatures cannot be named:{}", String::from_iter(errors));
    Ok(())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// Returns the text of all public signatures, fields, enums and traits in a rustfmt-formatted file.
fn public_text(text: &str) -> String {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['/', '#']));
    let mut public = String::new();
    while let Some(first) = lines.find(|line| line.starts_with("pub ")) {
        let has_public_body = first.starts_with("pub enum") || first.starts_with("pub trait");
        let [open, close] = if has_public_body { ['{', '}'] } else { ['(', ')'] };
        let mut item = first.to_owned();
        while item.matches(open).count() > item.matches(close).count()
            && let Some(line) = lines.next()
        {
            item += line;
        }
        public += &item;
    }
    public
}
