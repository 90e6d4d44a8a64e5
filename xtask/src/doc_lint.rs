//! Lints the documentation: crate READMEs, doc comments on public items, link targets and line lengths.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use crate::layers::STABLE;
use crate::run::{output, root};

/// The table of contents in `docs/`, which must list every page.
const SUMMARY: &str = "SUMMARY.md";
/// The maximum length of a line of prose. Tables, code and lines with links may be longer.
const MAX_WIDTH: usize = 128;
/// The required first line of every crate root, which includes the crate's README in its documentation.
const INCLUDES: &str = "#![doc = include_str!(\"../README.md\")]";

pub(crate) fn run() -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for name in fs::read_dir(root().join("crates"))? {
        check_crate(&name?.path(), &mut errors)?;
    }
    for path in files("*.md")? {
        check_page(&path, &mut errors)?;
    }
    for path in files("crates/*/src/*.rs")? {
        check_documented(&path, &mut errors)?;
    }
    if errors.is_empty() { Ok(()) } else { bail!("the documentation has errors:\n  {}", errors.join("\n  ")) }
}

fn check_crate(directory: &Path, errors: &mut Vec<String>) -> anyhow::Result<()> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let readme = fs::read_to_string(directory.join("README.md")).unwrap_or_default();
    if !readme.starts_with(&format!("# gramme-{name}\n")) {
        errors.push(format!("crates/{name}/README.md needs the crate's name as its title"));
    }
    if STABLE.contains(&&*name) && !readme.contains("\n## When to use it\n") {
        errors.push(format!("crates/{name}/README.md needs a section 'When to use it'"));
    }
    let crate_root = if directory.join("src/lib.rs").exists() { "src/lib.rs" } else { "src/main.rs" };
    if !fs::read_to_string(directory.join(crate_root))?.starts_with(INCLUDES) {
        errors.push(format!("crates/{name}/{crate_root} does not begin with {INCLUDES}"));
    }
    Ok(())
}

/// Checks that every public item in a file has a doc comment.
///
/// Fields and variants are exempt. The `missing_docs` lint is not used because it cannot exempt them.
fn check_documented(path: &Path, errors: &mut Vec<String>) -> anyhow::Result<()> {
    let text = fs::read_to_string(root().join(path))?;
    let mut is_documented = false;
    for (number, line) in (1..).zip(text.lines().map(str::trim_start)) {
        if is_public_item(line) && !is_documented {
            errors.push(format!("{}:{number}: public item has no doc comment", path.display()));
        }
        // Inside a macro, the doc comment is passed as an attribute. Other attributes may appear between an
        // item and its doc comment.
        let is_given = line.starts_with("///") || line.starts_with("$(#[");
        is_documented = is_given || (is_documented && line.starts_with("#["));
    }
    Ok(())
}

fn is_public_item(line: &str) -> bool {
    let Some(item) = line.strip_prefix("pub ") else { return false };
    let mut words = item.split([' ', '<', '(']).skip_while(|word| ["async", "const"].contains(word));
    words.next().is_some_and(|word| ["fn", "struct", "enum", "trait", "type", "static"].contains(&word))
}

fn files(pattern: &str) -> anyhow::Result<Vec<PathBuf>> {
    let listed = output("git", &["ls-files", "--cached", "--others", "--exclude-standard", pattern])?;
    Ok(listed.lines().map(PathBuf::from).filter(|path| root().join(path).is_file()).collect())
}

fn check_page(path: &Path, errors: &mut Vec<String>) -> anyhow::Result<()> {
    let text = fs::read_to_string(root().join(path))?;
    if let Some(page) = path.strip_prefix("docs").ok().and_then(Path::to_str).filter(|page| *page != SUMMARY)
        && !fs::read_to_string(root().join("docs").join(SUMMARY))?.contains(&format!("({page})"))
    {
        errors.push(format!("{}: not listed in docs/{SUMMARY}", path.display()));
    }
    for (number, line) in prose(&text) {
        if line.chars().count() > MAX_WIDTH && !line.starts_with('|') && !line.contains("](") {
            errors.push(format!("{}:{number}: line is longer than {MAX_WIDTH} characters", path.display()));
        }
        for link in links(line).filter(|link| !link.contains("://")) {
            if let Err(error) = follow(path, &text, link) {
                errors.push(format!("{}:{number}: {link}: {error}", path.display()));
            }
        }
    }
    Ok(())
}

/// Returns the lines of a Markdown text that are outside code blocks, with their line numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the targets of the Markdown links in a line.
fn links(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link)
}

/// Checks that a relative link points to an existing file and, if it has an anchor, to an existing heading.
fn follow(from: &Path, text: &str, link: &str) -> anyhow::Result<()> {
    let (file, heading) = link.split_once('#').map_or((link, None), |(file, heading)| (file, Some(heading)));
    let target = root().join(from).parent().unwrap_or(Path::new("")).join(file);
    ensure!(file.is_empty() || target.exists(), "file not found");
    if let Some(heading) = heading {
        let other = if file.is_empty() { text.to_owned() } else { fs::read_to_string(target)? };
        ensure!(anchors(&other).contains(heading), "heading not found");
    }
    Ok(())
}

/// Returns the link anchors of all headings in a Markdown text.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text).map(|(_, line)| line).filter(|line| line.starts_with('#'));
    let headings = headings.map(|line| line.trim_start_matches('#').trim());
    let anchor_char = |letter: char| match letter {
        ' ' => Some('-'),
        letter if letter.is_alphanumeric() || letter == '-' || letter == '_' => Some(letter),
        _ => None,
    };
    headings.map(|heading| heading.to_lowercase().chars().filter_map(anchor_char).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_resolve_to_files_and_headings() {
        let text = "# A page\n\n## `gramme node --config FILE`\n\n```\n# no heading\n```\n";
        let anchors = anchors(text);
        assert!(anchors.contains("a-page") && anchors.contains("gramme-node---config-file"), "{anchors:?}");
        assert_eq!(anchors.len(), 2);
        let found: Vec<_> = links("see [this](a.md#b) and [that](#c), or [x](https://x)").collect();
        assert_eq!(found, ["a.md#b", "#c", "https://x"]);
        let page = Path::new("docs/http-api.md");
        assert!(follow(page, text, "testing.md").is_ok() && follow(page, text, "#a-page").is_ok());
        assert!(follow(page, text, "nowhere.md").is_err() && follow(page, text, "#b-page").is_err());
    }
}
