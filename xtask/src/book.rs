//! Builds the documentation in `docs/` as a searchable mdBook.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;

use crate::run::{output, root, succeeds, text};

const SETTINGS: &str =
    "[book]\ntitle = \"Gramme\"\nlanguage = \"en\"\nsrc = \".\"\n\n[output.html]\nno-section-label = true\n";

/// Writes the book to `target/book`, if mdbook is installed.
pub(crate) fn make() -> anyhow::Result<()> {
    if !succeeds("mdbook", &["--version"]) {
        println!("skipping the book of docs/ because mdbook is not installed; run `cargo install mdbook`");
        return Ok(());
    }
    let source = write_source()?;
    let book = root().join("target/book");
    output("mdbook", &["build", text(&source)?, "--dest-dir", text(&book)?])?;
    println!("{}", book.join("index.html").display());
    Ok(())
}

/// Writes the pages and settings of the book to a directory, and returns its path.
pub(crate) fn write_source() -> anyhow::Result<PathBuf> {
    let source = root().join("target/book-source");
    // Remove the output of the previous run.
    let _ = fs::remove_dir_all(&source);
    fs::create_dir_all(&source)?;
    for file in fs::read_dir(root().join("docs"))? {
        let file = file?.path();
        let to = source.join(file.file_name().context("the path has no file name")?);
        match file.extension().is_some_and(|kind| kind == "md") {
            true => fs::write(to, in_book(&fs::read_to_string(&file)?))?,
            false => fs::copy(&file, to).map(drop)?,
        }
    }
    // Use the README as the introduction, with its links rewritten relative to `docs/`.
    let readme = fs::read_to_string(root().join("README.md"))?.replace("](", "](../");
    let readme = readme.replace("](../http", "](http").replace("](../docs/", "](");
    fs::write(source.join("introduction.md"), in_book(&readme))?;
    fs::write(source.join("book.toml"), SETTINGS)?;
    Ok(source)
}

/// Rewrites the links of a page in `docs/` for the book.
///
/// Links to source files point at the GitHub repository in `GITHUB_REPOSITORY` if it is set, and otherwise at the checkout.
fn in_book(text: &str) -> String {
    let sources = std::env::var("GITHUB_REPOSITORY")
        .map_or_else(|_| "../../".to_owned(), |name| format!("https://github.com/{name}/blob/main/"));
    text.replace("](../README.md", "](introduction.md").replace("](../", &format!("]({sources}"))
}
